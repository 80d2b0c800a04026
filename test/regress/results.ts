/** The results of the long run: one file for each play, from which the run resumes and the manual's page is made. */
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { classes, type Class } from './answers.ts';
import { leftOut, type Mode } from './files.ts';
import type { Fault, Outcome, Pace } from './player.ts';

export interface Play {
  readonly file: string;
  readonly mode: Mode;
}

export interface Result extends Play, Pace, Outcome {
  readonly commit: string;
  readonly seconds: number;
}

export function readResults(folder: string): Result[] {
  const names = existsSync(folder) ? readdirSync(folder).filter((name) => name.endsWith('.json')) : [];
  return names.toSorted().map((name) => JSON.parse(readFileSync(join(folder, name), 'utf8')) as Result);
}

export function writeResult(folder: string, result: Result): void {
  mkdirSync(folder, { recursive: true });
  const path = join(folder, `${result.file}.${result.mode}.json`);
  writeFileSync(`${path}.new`, JSON.stringify(result, null, 1));
  renameSync(`${path}.new`, path);
}

const sum = (numbers: readonly number[]): number => numbers.reduce((a, b) => a + b, 0);
const countOf = (outcomes: readonly Outcome[], name: Class): number =>
  sum(outcomes.map(({ counts }) => counts[name] ?? 0));
const classNames = Object.keys(classes) as Class[];

/** The share is rounded down, so that it never shows a goal as reached that is not. */
export function shareOf(outcomes: readonly Outcome[]): string {
  const equal = countOf(outcomes, 'equal');
  const counted = classNames.filter((name) => classes[name].counts !== 'not');
  const all = sum(counted.map((name) => countOf(outcomes, name)));
  return `${equal} of ${all}${all === 0 ? '' : ` (${(Math.floor((1000 * equal) / all) / 10).toFixed(1)} %)`}`;
}

const faultMeanings: Readonly<Record<Fault['kind'], string>> = {
  stop: 'replication has stopped',
  pause: 'a node has paused a table',
  'dead letter': 'a node could not apply a change',
  'silent difference': 'the nodes have differed, and neither a warning nor health has called that local',
  'internal error': 'a statement has failed in the SQL of pgquorum',
  'no hint': 'a refusal has not said what to write instead',
  'long context': 'a refusal has come with more than three lines of our context',
};

/** Replaces the names of the suites' objects, so that the refusals of one kind have one message. */
const withoutNames = (message: string): string =>
  message
    .replace('pgquorum cannot replicate this schema change: ', '')
    .replaceAll(/"[^"]*"|\b\w*[_.\d][\w.]*\w|\b\w*\d\b/g, '…')
    .replaceAll(
      /\b(table|column|sequence|index|view|collection) (?!(?:is|has|of|that|with|as|and|or|in)\b)\w+/g,
      '$1 …',
    );

const table = (head: readonly string[], rows: readonly (readonly (string | number)[])[]): string =>
  [head, head.map(() => '---'), ...rows].map((cells) => `| ${cells.join(' | ')} |`).join('\n');

const wrapped = (text: string): string => text.replaceAll(/(?=.{121})(.{1,120}) /g, '$1\n');

function refusalRows(results: readonly Result[]): [string, number][] {
  const refusals = results.flatMap(({ differences }) => differences.filter((one) => one.class === 'refused'));
  const groups = Map.groupBy(refusals, ({ port }) =>
    withoutNames(port!.error!.text).replace(/^(?=.{106})(.{1,103}) .*/, '$1 …'),
  );
  return [...groups]
    .map(([text, { length }]): [string, number] => [text, length])
    .toSorted((a, b) => b[1] - a[1]);
}

const filesListed = 8;

/** Counts the unequal statements of each file, in both modes. */
function worstFileRows(results: readonly Result[]): [string, number][] {
  const unequal = classNames.filter((name) => classes[name].counts === 'unequal');
  return [...Map.groupBy(results, ({ file }) => file)]
    .map(([file, own]): [string, number] => [`\`${file}\``, sum(unequal.map((name) => countOf(own, name)))])
    .toSorted((a, b) => b[1] - a[1])
    .slice(0, filesListed);
}

/** `plays` are all that the suites have, and `versions` names the suites. */
export function pageOf(results: readonly Result[], plays: readonly Play[], versions: string): string {
  const inMode = <T extends Play>(list: readonly T[], mode: Mode): T[] =>
    list.filter((one) => one.mode === mode);
  const modeRow = (title: string, mode: Mode) => {
    const own = inMode(results, mode);
    return [title, `${own.length} of ${inMode(plays, mode).length}`, shareOf(own)];
  };
  const classRows = (counts: string) =>
    classNames
      .filter((name) => classes[name].counts === counts)
      .map((name) => [name, countOf(results, name), classes[name].meaning]);
  const faults = results.flatMap((result) => result.faults);
  const faultRows = Object.entries(faultMeanings).map(([kind, meaning]) => [
    meaning,
    faults.filter((fault) => fault.kind === kind).length,
  ]);
  const listOf = (valueOf: (result: Result) => string): string =>
    [...Map.groupBy(results, valueOf)].map(([value, { length }]) => `\`${value}\` (${length})`).join(', ');
  const optionsOf = ({ consistency, permit }: Result): string =>
    `--consistency=${consistency}${permit === true ? ' --permit' : ''}`;
  const provenance =
    `The suites are those of ${versions}. ` +
    `The files were played on these commits of pgquorum: ${listOf(({ commit }) => commit)}. ` +
    `The options were ${listOf(optionsOf)}.`;
  return `# Postgres's test suite through the SQL port

A statement that an owner may run on Postgres is replicated, refused before it commits, or reported as local. The
regression suites of Postgres and pgvector judge that rule. Each file is played through
[the SQL port](../guides/sql-port.md#one-address-for-sql) of three nodes, and on one plain Postgres. \`npm run regress\`
[writes this page](../internals/testing.md#postgress-own-suite).

pgquorum's role has \`bypassrls\`, as [forced row-level security](../guides/schema-changes.md#row-level-security)
requires.

## Equal statements

${table(
  ['tables', 'files played', 'equal statements'],
  [
    modeRow('as the files define them', 'unchanged'),
    modeRow('with added keys', 'keyed'),
    ['both', `${results.length} of ${plays.length}`, shareOf(results)],
  ],
)}

Few tables of the suites have a primary key, so the rows of most stay on one node. That is why a file is played again
with a key column added to its tables, and with permanent tables for temporary ones, unless that changes nothing.

${wrapped(provenance)}

## Faults

The schemas and rows of the nodes are compared after each file, and before a \`drop\` or \`truncate\` outside a
transaction. The values of sequences are not compared. Neither is what stays on its node, and what health reports: large
objects, the index that a failed build has left, and the index that \`cluster … using\` remembers. A table or view
that \`explain analyze\` has created stays on its node too, and counts as a fault unless health reports it.

${table(['fault', 'times'], faultRows)}

## Differences

These statements count as unequal:

${table(['class', 'statements', 'meaning'], classRows('unequal'))}

One refused table makes all later statements about it unequal. So a few files have most of them:

${table(['file', 'unequal statements'], worstFileRows(results))}

These classes are not counted. Neither is the order of rows compared, nor the warnings that pgquorum adds.

${table(['class', 'statements', 'meaning'], classRows('not'))}

## Refusals

[Limits](limits.md#schema-changes) says what to write instead.

${table(['message', 'statements'], refusalRows(results))}

## What is left out

The files are played by an owner who is no superuser, and may not create roles. A file that needs more rights is played
too: its statements that lack them fail on both sides. The same holds for ICU and XML if the server was built without
them, as the embedded one is. Each file starts in an empty database, with the tables of the suite's setup that it names.
Commands of psql that only describe or format, such as \`\\d\`, are skipped, and so are these files:

${Object.entries(leftOut)
  .map(([file, reason]) => `- \`${file}\`: ${reason}.`)
  .join('\n')}
`;
}

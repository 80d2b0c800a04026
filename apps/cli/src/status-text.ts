/** The text of `pgquorum status`: one screen, or every problem in full. Pure. */
import { localReasonTexts } from '#core/ddl/existing/local-reasons.ts';
import type { Alias, Health, HealthProblem, Node } from '../../../libs/client/index.ts';
import {
  agoText,
  bold,
  counted,
  dim,
  durationText,
  folded,
  oneLine,
  shortened,
  stateText,
  upgradeText,
} from '#host/cli/text.ts';

export interface Status {
  readonly health: Health;
  readonly nodes: readonly Pick<Node, 'id' | 'status'>[];
  readonly lagMs: number | null;
  readonly witnesses?: readonly string[];
  readonly aliases?: readonly Pick<Alias, 'name' | 'collection'>[];
  /** The names of the collections that refuse writes. */
  readonly readOnly?: readonly string[];
}

/** A screen has 24 lines. Two of them are left for the shell prompt and a possible warning. */
const linesMax = 22;

const namesMax = 3;

function fewOf(title: string, all: readonly string[]): string {
  const more = all.length > namesMax ? `, and ${all.length - namesMax} more` : '';
  return all.length === 0 ? '' : `${title}: ${all.slice(0, namesMax).join(', ')}${more}`;
}

const archiveText = ({ lagMs, completeAt }: NonNullable<Health['archive']>): string =>
  `the archive is ${Math.round(lagMs / 1000)} s behind, and ` +
  (completeAt === undefined ? 'may be incomplete' : `is complete up to ${completeAt}`);

/** The manual and the memory limits of containers use this unit too. */
const mebibytesText = (bytes: number): string => `${Number((bytes / 2 ** 20).toFixed(2))} MiB`;

const searchMemoryText = ({ bytes, bytesMax, collections }: NonNullable<Health['searchMemory']>): string =>
  fewOf(
    `search memory of this gateway, ${mebibytesText(bytes)} of ${mebibytesText(bytesMax)}`,
    collections
      .toSorted((a, b) => b.bytes - a.bytes)
      .map((codes) => {
        const fields = codes.fields.length === 0 ? '' : ` (with ${codes.fields.join(', ')})`;
        return `${codes.collection} ${mebibytesText(codes.bytes)}${fields}`;
      }),
  );

const writerText = ({ writer }: Health): string[] =>
  writer?.node == null ? [] : [`writer ${writer.node}${writer.open ? '' : ' (not open)'}`];

const unavailableLinesMax = 3;

function unavailableLines({ unavailable = [] }: Health, most: number): string[] {
  const shown = unavailable.length > most ? unavailable.slice(0, most - 1) : unavailable;
  const more = unavailable.slice(shown.length).flatMap(({ fails }) => fails);
  const rest = `also unavailable: ${[...new Set(more)].join(', ').replaceAll('_', ' ')}`;
  return [...shown.map(({ what }) => what), more.length === 0 ? '' : rest];
}

/** The first lines of the status. `most` limits the number of lines that list unavailable operations. */
function heading(
  { health, nodes, lagMs, witnesses = [], aliases = [], readOnly = [] }: Status,
  most = Infinity,
): string[] {
  const {
    status,
    healthyNodes,
    totalNodes,
    archive,
    transactionsInDoubt: doubted,
    localTables = [],
    lostWrites = [],
    vectorIndexes = [],
    moves = [],
  } = health;
  const byStatus = [...Map.groupBy(nodes, (node) => node.status)]
    .toSorted(([a], [b]) => Number(a === 'alive') - Number(b === 'alive'))
    .map(([state, group]) => `${group.map(({ id }) => id).join(', ')} ${stateText(state)}`);
  return [
    `${bold(stateText(status))}: ${healthyNodes} of ${totalNodes} nodes are alive`,
    ...unavailableLines(health, most),
    [...(lagMs === null ? [] : [`lag ${durationText(lagMs)}`]), ...writerText(health), ...byStatus].join(
      '; ',
    ),
    fewOf('witnesses', witnesses),
    ...(archive ? [archiveText(archive)] : []),
    doubted
      ? `${counted(doubted.count, 'transaction')} in doubt, the oldest for ${durationText(doubted.oldestMs)}: ` +
        'pgquorum transactions'
      : '',
    fewOf(
      'writes lost in conflicts, per minute',
      lostWrites.map(({ collection, perMinute }) => `${collection} ${perMinute}`),
    ),
    fewOf(
      'no vector index yet',
      vectorIndexes.flatMap(({ collection, node, quantization }) =>
        quantization === null ? `${collection} on ${node}` : [],
      ),
    ),
    fewOf(
      'unfinished moves',
      moves.map(({ collection, shards }) => `${counted(shards, 'shard')} of ${collection}`),
    ),
    health.searchMemory ? searchMemoryText(health.searchMemory) : '',
    health.upgrade ? upgradeText(health.upgrade) : '',
    fewOf(
      'aliases',
      aliases.map(({ name, collection }) => `${name} -> ${collection}`),
    ),
    fewOf('read-only', readOnly),
    fewOf(
      'local tables',
      localTables.map(({ table }) => table),
    ),
  ].filter((line) => line !== '');
}

export function allProblemsText(status: Status): string {
  const problems = status.health.problems.flatMap(({ code, what, since, why, next, actions }) => [
    '',
    bold(what),
    `  code:  ${code}`,
    `  since: ${since}`,
    `  why:   ${why}`,
    `  next:  ${next}`,
    ...actions.map(
      ({ command, label, destroys }) => `  run:   ${command}  # ${label}${destroys ? ' (destroys)' : ''}`,
    ),
  ]);
  const local = (status.health.localTables ?? []).map(
    ({ table, reason, isDeclared, nodes }) =>
      `  ${table} on ${nodes.join(', ')}: ${isDeclared ? 'declared local' : localReasonTexts[reason]}`,
  );
  return [...heading(status), ...local, ...problems].map(oneLine).join('\n');
}

/**
 * Groups the problems by cause. Two problems have the same cause if their explanations differ only in names and
 * numbers. The health report lists causes before their consequences.
 */
function byCause({ health, nodes }: Status): HealthProblem[][] {
  const names = new Set([
    ...nodes.map(({ id }) => id),
    ...health.problems.map(({ collection }) => collection),
  ]);
  const pattern = ({ cause, why }: HealthProblem): string =>
    `${cause} ${why.replaceAll(/[\w-]+/g, (word) => (names.has(word) || /\d/.test(word) ? '' : word))}`;
  return [...Map.groupBy(health.problems, pattern).values()];
}

function subjectOf({ code, node, origin, collection, what }: HealthProblem): string {
  const where = origin === undefined ? node : `${origin} to ${node}`;
  const object = collection ?? /^table (\S+)/.exec(what)?.[1];
  return [object, where].filter((part) => part !== undefined).join(' on ') || code;
}

interface Screen {
  readonly width: number;
  readonly nowMs: number;
}

function inFull(
  [first, ...alike]: readonly HealthProblem[],
  { width, nowMs }: Screen,
  nextMax = 7,
): string[] {
  const { what, why, next, since, actions } = first!;
  const lines = (text: string, columns: number, most: number): string[] => {
    const all = folded(oneLine(text), columns);
    return [...all.slice(0, most - 1), all.slice(most - 1).join(' ')]
      .filter((line) => line !== '')
      .map((line) => shortened(line, columns));
  };
  const field = (name: string, text: string, most: number): string[] =>
    lines(text, width - 9, most).map(
      (line, at) => `  ${dim((at === 0 ? `${name}:` : '').padEnd(6))} ${line}`,
    );
  const command = actions.find((action) => !action.destroys && action.command !== 'pgquorum status')?.command;
  return [
    '',
    ...lines(`${what} (${agoText(since, nowMs)})`, width, 2).map(bold),
    ...(alike.length === 0
      ? []
      : field('also', `${alike.length} alike: ${alike.map(subjectOf).join(', ')}`, 1)),
    ...field('why', why, 3),
    ...field('next', next, nextMax),
    // Shows the command only if it fits, because a truncated command would do something else.
    ...(command === undefined || command.length > width - 9 ? [] : field('run', command, 1)),
  ];
}

/** Shows as many causes in full as fit on the screen. Further causes get one line each, while lines are left. */
export function statusText(status: Status, screen: Screen): string {
  const lines = heading(status, unavailableLinesMax).map((line) => shortened(oneLine(line), screen.width));
  const rest = byCause(status);
  if (rest.length === 0) return lines.join('\n');
  // The last two lines say how to see all problems. Up to three lines before them are kept for the other causes.
  const room = (): number => linesMax - 2 - lines.length;
  for (let isFirst = true; rest.length > 0; isFirst = false) {
    // The first cause is always shown. If the heading is long, the field `next` is cut to the lines that are left.
    const nextMax = isFirst ? Math.min(7, 1 + room() - inFull(rest[0]!, screen, 1).length) : undefined;
    const full = inFull(rest[0]!, screen, nextMax);
    if (!isFirst && full.length + Math.min(3, rest.length === 1 ? 0 : rest.length) > room()) break;
    lines.push(...full);
    rest.shift();
  }
  if (rest.length > 0 && room() > 1) lines.push('');
  const brief = rest.splice(0, room() > 0 ? room() : 0);
  for (const [first, ...alike] of brief)
    lines.push(
      shortened(
        oneLine(`${alike.length === 0 ? '' : `${alike.length + 1} alike: `}${first!.what}`),
        screen.width,
      ),
    );
  const hidden = rest.length === 0 ? '' : `, ${rest.flat().length} not shown`;
  const all = counted(status.health.problems.length, 'problem');
  const last = `${all}${hidden}. To see all in full: pgquorum status --all`;
  return [...lines, '', dim(shortened(last, screen.width))].join('\n');
}

/** Compares the commands with the API, with their own help, and with the documents. It starts no process. */
import { expect, test } from '@jest/globals';
import { allOperations } from '#testing/operations.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { catalog } from '../../apps/cli/src/catalog.ts';
import { nameOf, type Command } from '#host/cli/command.ts';
import { commandHelp, firstSteps, programHelp } from '../../apps/cli/src/help.ts';
import { parse } from '../../apps/cli/src/program.ts';
import { closest, forTerminal } from '#host/cli/text.ts';
import { projectFiles, withoutComments } from '../tidy/tree.ts';

const files = projectFiles(projectRoot);

const below = (commands: readonly Command[], parents: string[]): { command: Command; parents: string[] }[] =>
  commands.flatMap((command) => [
    { command, parents },
    ...below(command.commands ?? [], [...parents, nameOf(command)]),
  ]);
const all = below(Object.values(catalog).flat(), []);

/** The operations that no command calls, and why. */
const withoutCommand: Readonly<Record<string, string>> = {
  getVector: '`get` reads one or many rows with getVectors',
  deleteVector: '`delete` removes one or many rows with deleteVectors',
  searchBatch: 'it saves round trips for programs; `search` sends one search',
  preflight: '`doctor` runs the same checks itself, because it must work before a gateway does',
  acquireLease: '`lease run` acquires through the databases, so that the lease ends with its process',
  renewLease: 'as acquireLease',
  beginTransaction: 'for programs, which keep a transaction open between requests',
  executeInTransaction: 'as beginTransaction',
  commitTransaction: 'as beginTransaction',
  rollbackTransaction: 'as beginTransaction',
  getReadiness: 'for load balancers',
  getMetrics: 'for Prometheus',
  getDocument: 'for generators of clients',
  getAccess: 'for the console, which offers only what a key may do',
  getTraffic: 'for the charts of the console',
  catchUpEmbeddedNodes: 'for the fixtures of tests',
  makeConflict: 'for the tour of the console',
  listEmbeddedNodes: 'for the console; `nodes` shows which nodes are down',
  getOverview: 'for the console; `status`, `nodes` and `replicas` show the same',
};

test('every operation is called by a command, or is listed with a reason', () => {
  const source = files
    .filter(({ path }) =>
      /^(apps\/cli\/src\/|libs\/(files\/|host\/cli\/|features\/[^/]+\/(commands|cli\/))).*(?<!\.test)\.ts$/.test(
        path,
      ),
    )
    .map(({ text }) => withoutComments(text).replaceAll(/\s+/g, ''))
    .join('\n');
  const uncalled = allOperations.filter(({ client }) => {
    // The client has no method for the files of the console.
    if (client === null) return false;
    const method = typeof client === 'string' ? client : Object.values(client)[0]!;
    // `all` reads every page of `list`, and `exportLines` is `export` without parsing.
    const names = [method, method.replace(/\.list$/, '.all'), `${method}Lines`];
    return !names.some((name) => source.includes(`${name.includes('.') ? '' : 'client.'}${name}(`));
  });
  expect(uncalled.map(({ id }) => id).toSorted()).toEqual(Object.keys(withoutCommand).toSorted());
});

/** The arguments of each call of pgquorum in a shell command line. Files and variables get a harmless value. */
function callsIn(line: string): string[][] {
  const start = /(?:^|[|;&(]|^\$ |\b(?:do|then|npx|if|until))\s*(?:[A-Z_]+=\S+ +)*pgquorum +(?=[a-z-])/g;
  return [...line.matchAll(start)].map(({ 0: found, index }) => {
    const words =
      line.slice(index + found.length).match(/<[\w.-]+>|(?:'[^']*'|"[^"]*"|[^\s'"|;&<>)])+|\S/g) ?? [];
    const end = words.findIndex((word) => /^([|;&<>)]|#.*)$/.test(word));
    return words
      .slice(0, end < 0 ? undefined : end)
      .map((word) =>
        word.replaceAll(/'([^']*)'|"([^"]*)"/g, '$1$2').replace(/(?<=^|=)(@.*|\$.*|<.*>|…)$/, '1'),
      );
  });
}

/** The error message for each call of pgquorum in the line that the argument parser refuses. */
function mistakesIn(line: string): string[] {
  return callsIn(line).flatMap((args) => {
    try {
      parse(catalog, args);
      return [];
    } catch (cause) {
      return [`${line}: ${(cause as Error).message}`];
    }
  });
}

test('a wrong line is seen', () => {
  for (const line of [
    '$ npx pgquorum colections',
    'A=b pgquorum nodes remove n1 --lots | cat',
    'x && pgquorum move docs 1 --from n1',
    `pgquorum put docs a --embedding '[1,'`,
  ])
    expect(mistakesIn(line)).toHaveLength(1);
});

test('every command has an example, and every example parses and is about its command', () => {
  expect(firstSteps.flatMap(([line]) => mistakesIn(line))).toEqual([]);
  expect(all.flatMap(({ command }) => command.examples.flatMap(mistakesIn))).toEqual([]);
  const without = all.filter(({ command: { run, examples } }) => {
    const calls = examples.flatMap(callsIn).map((args) => parse(catalog, args));
    return run !== undefined && !calls.some((parsed) => parsed.kind === 'call' && parsed.command.run === run);
  });
  expect(without.map(({ command }) => command.use)).toEqual([]);
});

test('every command in the documents parses', () => {
  let count = 0;
  const mistakes = files
    .filter(({ path }) => path.endsWith('.md'))
    .flatMap(({ path, text }) => {
      const parts = text.split(/^ *```/m);
      const lines = parts
        .filter((part, at) => at % 2 === 1 && /^(sh|bash|console)?\n/.test(part))
        .flatMap((block) => block.replaceAll(/\\\n/g, ' ').split('\n'))
        // "pgquorum ready" and "pgquorum stopped" are output, not commands.
        .filter((line) => !/^pgquorum (ready|stopped)\b/.test(line));
      const spans = parts
        .filter((_, at) => at % 2 === 0)
        .flatMap((prose) =>
          [...prose.matchAll(/`([^`]+)`/g)].map(([, span]) => span!.replaceAll(/\s+/g, ' ')),
        )
        .filter((span) => !/^pgquorum (ready|stopped)\b/.test(span));
      count += [...lines, ...spans].flatMap(callsIn).length;
      // A sentence may name a command without its arguments.
      const inSpans = spans
        .flatMap(mistakesIn)
        .filter((mistake) => !/missing( required|$)|command 1$/.test(mistake));
      return [...lines.flatMap(mistakesIn), ...inSpans].map((mistake) => `${path}: ${mistake}`);
    });
  expect(mistakes).toEqual([]);
  expect(count).toBeGreaterThan(100);
});

test('each help fits a screen or little more', () => {
  const pages = [programHelp(catalog), ...all.map(({ command, parents }) => commandHelp(parents, command))];
  const lines = pages.map((page) => forTerminal(page, false).split('\n'));
  expect(lines[0]!.length).toBeLessThanOrEqual(28);
  expect(lines.filter((page) => page.length > 36).map(([first]) => first)).toEqual([]);
  expect(lines.flat().filter((line) => line.length > 100)).toEqual([]);
});

test('options stand before or after the command, and the words after -- belong to another program', () => {
  expect(parse(catalog, ['--json', 'backup', 'list', '--target', 'x', '--timeout', '2m'])).toMatchObject({
    path: ['backup', 'list'],
    given: { json: true, target: 'x', timeout: 120_000 },
  });
  expect(parse(catalog, ['lease', 'run', 'r', '--', 'ls', '--json', '--help'])).toMatchObject({
    given: { json: false, command: ['ls', '--json', '--help'] },
  });
  expect(() => parse(catalog, ['lease', 'run', 'r', 'ls', '--json'])).toThrow('must follow --');
  expect(() => parse(catalog, ['help', 'nodes', 'ad'])).toThrow('there is no command nodes ad');
  expect(() => parse(catalog, ['up', '--timeout', '1s'])).toThrow('takes no --timeout');
});

test('a command with two letters swapped is taken for that command', () => {
  const names = Object.values(catalog).flatMap((group) => group.map(({ use }) => use.split(' ')[0]!));
  expect(names).toEqual(expect.arrayContaining(['search', 'detach']));
  for (const name of names)
    for (let at = 1; at < name.length; at++) {
      const word = name.slice(0, at - 1) + name[at]! + name[at - 1]! + name.slice(at + 1);
      expect([word, closest(word, names)]).toEqual([word, name]);
    }
});

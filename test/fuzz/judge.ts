/**
 * Checks what must be true after the writes have ended and all processes run. Prints a short description of each
 * violation.
 */
import type { TestServer } from '#testing/servers.pg.ts';
import { setTimeout as sleep } from 'node:timers/promises';
import { query } from '#testing/query.pg.ts';
import type { HealthProblem } from '../../libs/client/index.ts';
import { Ledger } from '../harness/checkers/ledger.ts';
import type { Cluster } from '../harness/cluster.ts';
import type { Journal, Written } from './journal.ts';
import type { Sighting } from './sightings.ts';
import { finalState, statesOf, troublesOf } from './states.ts';
import type { Table } from './tables.ts';

export interface Judged {
  readonly cluster: Cluster;
  readonly tables: readonly Table[];
  /**
   * Tables whose rows were discarded when the table was replaced. For them, only the equality of all nodes is checked.
   */
  readonly replaced: ReadonlySet<Table>;
  readonly journal: Journal;
  readonly sightings: readonly Sighting[];
  /** The ids of the attach jobs. */
  readonly jobs: readonly string[];
}

/** How long nothing may change before the state counts as final. A parked change may wait a minute for another row. */
const stillMs = 80_000;
/** Problems that do not go away by waiting. */
const final = /dead letter|the job of an attach is (failed|cancelled)/;
const shownKeys = 2;
const shownTroubles = 8;

interface Difference {
  readonly table: Table;
  readonly key: string;
  readonly text: string;
}

export async function judge(judged: Judged): Promise<void> {
  sightedAsWritten(judged);
  await settled(judged);
  await accountedFor(judged);
  await nothingMended(judged);
}

/** Checks that every version that was read during the run had the same row as on the node that wrote it. */
function sightedAsWritten(judged: Judged): void {
  const nameOf = ({ collection, key, dot }: Written): string => `${collection} ${dot} ${key}`;
  const committed = judged.journal.entries.filter(({ outcome }) => outcome === 'committed');
  const markers = new Map(
    committed.flatMap(({ written }) => written).map((write) => [nameOf(write), write.marker]),
  );
  const differences = judged.sightings.flatMap((sighting): Difference[] => {
    const table = judged.tables.find(({ name }) => name === sighting.collection)!;
    const marker = markers.get(nameOf(sighting));
    if (marker === undefined || marker === sighting.marker || judged.replaced.has(table)) return [];
    const text = `    ${sighting.node} had row ${sighting.marker} under version ${sighting.dot}, written was ${marker}`;
    return [{ table, key: sighting.key, text }];
  });
  if (differences.length > 0)
    throw new Error(
      [
        `${differences.length} rows were not the ones that were written`,
        ...described(judged, differences),
      ].join('\n'),
    );
}

/**
 * Anti-entropy compares all nodes during the test. If it had to repair a difference, replication has lost
 * something.
 */
async function nothingMended({ cluster, tables, replaced }: Judged): Promise<void> {
  const names = tables.filter((table) => !replaced.has(table)).map(({ name }) => name);
  for (const node of cluster.servers) {
    const repaired = await query<{ body: unknown }>(
      node,
      `select body from pgquorum.event where type = 'difference' and body ->> 'collection' = any($1)
        order by at limit 5`,
      [names],
    );
    if (repaired.length > 0)
      throw new Error(`verification on ${node.name} had to repair differences: ${JSON.stringify(repaired)}`);
  }
}

/** The problems that the nodes themselves report. */
export const troublesNow = async (nodes: readonly TestServer[]): Promise<string[]> =>
  (await Promise.all(nodes.map(troublesOf))).flat().slice(0, shownTroubles);

/**
 * Waits until all nodes have the same data, no changes are parked or in the dead letters, all attach jobs are done, and
 * health reports no problem.
 */
async function settled(judged: Judged): Promise<void> {
  let changedMs = performance.now();
  let before = '';
  for (;;) {
    const differences = (
      await Promise.all(judged.tables.map((table) => differencesOf(judged.cluster.servers, table)))
    ).flat();
    const troubles = await troublesIn(judged);
    if (differences.length === 0 && troubles.length === 0) return;
    const now = JSON.stringify([differences.map(({ text }) => text), troubles.length]);
    if (now !== before) changedMs = performance.now();
    before = now;
    if (troubles.some((line) => final.test(line)) || performance.now() - changedMs > stillMs)
      throw new Error(
        [
          `${differences.length} keys differ between nodes`,
          ...troubles.slice(0, shownTroubles),
          ...described(judged, differences),
        ].join('\n'),
      );
    await sleep(1500);
  }
}

async function troublesIn(judged: Judged): Promise<string[]> {
  const { cluster, jobs, replaced } = judged;
  // A delta carries only the changed columns. If the table was replaced on its origin, it is possible that no node has
  // the whole row any more. An operator would discard such a dead letter.
  for (const node of cluster.servers)
    await query(
      node,
      `delete from pgquorum.dead_letter where code = 'row_missing' and collection = any($1)`,
      [[...replaced].map(({ name }) => name)],
    );
  const found = (await Promise.all(cluster.servers.map(troublesOf))).flat();
  for (const id of jobs) {
    const { state, error } = await cluster.job(id);
    if (state !== 'done') found.push(`the job of an attach is ${state}: ${JSON.stringify(error)}`);
  }
  const { status, problems } = await cluster.client().cluster.health();
  if (status === 'healthy') return found;
  const expected = await Promise.all(problems.map((problem) => reportsTrueOrphans(judged, problem)));
  if (problems.length > 0 && expected.every(Boolean)) return found;
  return [
    ...found,
    `health says ${status}: ${problems.map(({ what, why }) => `${what} (${why})`).join('; ')}`,
  ];
}

/**
 * If all nodes write a family of tables, one may delete a parent while another gives it a child. Health is then right
 * to report the child, as soon as its checks have come round.
 */
async function reportsTrueOrphans(
  { cluster, tables }: Judged,
  { code, collection, next }: HealthProblem,
): Promise<boolean> {
  if (code !== 'rows_orphaned' || tables.find(({ name }) => name === collection)?.writer !== null)
    return false;
  const orphansSql = next.slice(next.indexOf('select * from'));
  return (await query(cluster.servers[0]!, orphansSql)).length > 0;
}

async function differencesOf(nodes: readonly TestServer[], table: Table): Promise<Difference[]> {
  const states = await Promise.all(nodes.map((node) => statesOf(node, table)));
  const keys = new Set(states.flatMap((state) => [...state.keys()]));
  return [...keys].flatMap((key) => {
    const lines = states.map((state) => state.get(key) ?? []);
    if (lines.every((nodeLines) => nodeLines.join('\n') === lines[0]!.join('\n'))) return [];
    const onAll = new Set(lines[0]!.filter((line) => lines.every((nodeLines) => nodeLines.includes(line))));
    const text = lines.flatMap((nodeLines, at) => {
      const own = nodeLines.filter((line) => !onAll.has(line));
      return own.length === 0
        ? [`    ${nodes[at]!.name}: nothing more`]
        : own.map((line) => `    ${nodes[at]!.name}: ${line}`);
    });
    return [{ table, key, text: text.join('\n') }];
  });
}

/**
 * Each acknowledged write must be accounted for on every node: it is the current row, a write that had seen it replaced
 * it, or it is in a conflict record.
 */
async function accountedFor(judged: Judged): Promise<void> {
  const committed = judged.journal.entries.filter(({ outcome }) => outcome === 'committed');
  for (const table of judged.tables.filter((candidate) => !judged.replaced.has(candidate))) {
    const ledger = new Ledger();
    for (const write of committed.flatMap(({ written }) => written))
      if (write.collection === table.name) ledger.add(write);
    for (const node of judged.cluster.servers) {
      const problems = ledger.audit(await finalState(node, table));
      if (problems.length === 0) continue;
      const differences = problems.map((text) => ({ table, key: text.split(': ')[0]!, text: `    ${text}` }));
      throw new Error(
        [
          `${problems.length} acknowledged writes of ${table.name} are not accounted for on ${node.name}`,
          ...described(judged, differences),
        ].join('\n'),
      );
    }
  }
}

/** Describes a few keys, with their tables and the transactions that wrote them. */
function described({ journal }: Judged, differences: readonly Difference[]): string[] {
  const shown = differences.slice(0, shownKeys);
  const tables = new Set(shown.map(({ table }) => table));
  return [
    ...shown.flatMap(({ table, key, text }) => [
      `${table.name}, key ${key}:`,
      text,
      ...journal.of(table.name, key).map((line) => `    ${line}`),
    ]),
    ...[...tables].map((table) => `${table.ddl.join(';\n')};\nattached with ${JSON.stringify(table.attach)}`),
  ];
}

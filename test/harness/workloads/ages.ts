/**
 * Each node counts up a row of its own by SQL, so only replication brings it to the others. Clients read these rows at
 * ONE through every gateway, also through one that is cut off. They record a history for checkers/ages.ts.
 */
import { expect } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import { PgquorumError } from '../../../libs/client/index.ts';
import { boundMs, lastWritesMs, tooOldIn, type Answer, type Sighting, type Tick } from '../checkers/ages.ts';
import { withUserSession } from '../checkers/states.ts';
import type { Client, Heal, Workload } from '../run.ts';

const name = 'aged';
const embedding = [1, 2, 3];

interface Row {
  readonly id: string | null;
  readonly metadata?: unknown;
}

const valueIn = (rows: readonly Row[], node: string): number =>
  (rows.find(({ id }) => id === node)?.metadata as { value: number } | undefined)?.value ?? 0;

export const ages: Workload = async (run) => {
  const { cluster } = run;
  await run.create(name, {});
  const servers = run.initialNodes.map((place) => cluster.nodes[place]!);
  const nodes = servers.map((server) => server.name);
  const ticks: Tick[] = [];
  const sightings: Sighting[] = [];
  const answers: Answer[] = [];
  const valuesOf = (valueOf: (node: string) => number) =>
    Object.fromEntries(nodes.map((node) => [node, valueOf(node)]));

  /** Writes on each node, and notes what the nodes have. */
  async function count(): Promise<boolean> {
    const held: Row[][] = [];
    for (const server of servers)
      await withUserSession(server, async (session) => {
        const tick = {
          node: server.name,
          value: ticks.length + 1,
          began: performance.now(),
          ended: Infinity,
        };
        ticks.push(tick);
        await session.query('set pgquorum.scope = node');
        await session.query(
          `insert into ${name} values ($1, $2, $3) on conflict (id) do update set metadata = excluded.metadata`,
          [tick.node, JSON.stringify(embedding), { value: tick.value }],
        );
        tick.ended = performance.now();
        held.push((await session.query<Row>(`select id, metadata from ${name}`)).rows);
      });
    const majority = Math.floor(cluster.places.length / 2) + 1;
    const onMajority = (node: string): number =>
      held.map((rows) => valueIn(rows, node)).toSorted((a, b) => b - a)[majority - 1] ?? 0;
    sightings.push({ at: performance.now(), values: valuesOf(onMajority) });
    return true;
  }

  async function read({ choice }: Client): Promise<boolean> {
    const awake = [...cluster.gateways.keys()].filter((at) => cluster.gateways[at]!.isAwake);
    if (awake.length === 0) return false;
    const { vectors } = cluster.client(choice.of(awake), { deadlineMs: 15_000 });
    const began = performance.now();
    const note = (kind: string, rows: readonly Row[], staleMs: number | undefined) =>
      answers.push({ kind, began, staleMs, values: valuesOf((node) => valueIn(rows, node)) });
    const found = await vectors.search(name, { embedding, k: nodes.length, include: ['metadata'] });
    note('search', found.matches, found.staleMs);
    const page = await vectors.list(name);
    if (page.nextCursor === undefined) note('list', page.items, page.staleMs);
    for (const item of await vectors.getAll(name, nodes)) {
      if ('error' in item && item.error.code !== 'vector_not_found') throw new PgquorumError(item.error);
      const { staleMs } = 'error' in item ? item.error : item;
      answers.push({ kind: 'read', began, staleMs, values: { [item.id!]: valueIn([item], item.id!) } });
    }
    return true;
  }

  /** Lets the other faults of an act last so long that the checker can notice a stale answer. */
  function outlastBound(): Heal {
    const judgedFrom = performance.now() + boundMs + 3 * lastWritesMs;
    return () =>
      eventually('a read begins after the bound', () => answers.at(-1)!.began > judgedFrom, longWait);
  }

  return {
    pauseMs: 700,
    steps: { 'counts by SQL on each node': count, 'reads at one of the counts': read },
    faults: { 'reads outlast the bound': outlastBound },
    check: () => {
      const marked = answers.filter(({ staleMs }) => staleMs !== undefined);
      run.say(`${marked.length} of ${answers.length} answers at one had staleMs`);
      expect(tooOldIn({ ticks, sightings, answers }).slice(0, 10)).toEqual([]);
      return Promise.resolve();
    },
  };
};

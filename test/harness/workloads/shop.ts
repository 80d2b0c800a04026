/**
 * Runs the transactions of shop-schema.ts by SQL on each node. Readers check that every snapshot on every node shows
 * the transactions completely and in order. Other sessions lock rows that another node writes, so that replicated
 * transactions are parked.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { withUserSession } from '../checkers/states.ts';
import type { Cluster } from '../cluster.ts';
import { surely, type Client, type Workload } from '../run.ts';
import { attach } from './contended.ts';
import * as schema from './shop-schema.ts';

/**
 * A new writer copies the last writes of a failed one row by row. Returns a function that says whether a writer does so
 * now, or has done so since the last call. The logs are long, so it reads them only every five seconds, or if asked to.
 */
function writerMerges(cluster: Cluster): (mustRead: boolean) => boolean {
  const last = { messages: 0, atMs: 0 };
  return (mustRead) => {
    if (!mustRead && performance.now() < last.atMs + 5000) return false;
    let messages = 0;
    let running = 0;
    for (const { log, process } of Object.values(cluster.replicators))
      for (const [, pid, verb] of log.matchAll(/"pid":(\d+).*"the writer (begins to|has stopped) merg/g)) {
        messages += 1;
        if (Number(pid) === process.pid && !process.hasEnded) running += verb === 'begins to' ? 1 : -1;
      }
    const isNew = messages > last.messages;
    Object.assign(last, { messages, atMs: performance.now() });
    return isNew || running > 0;
  };
}

export const shop: Workload = async (run) => {
  const { cluster, initialNodes: homes } = run;
  const nodes = cluster.nodes.map(({ url }) => {
    const inStore = new URL(url);
    inStore.searchParams.set('options', '-csearch_path=store,public');
    return { url: inStore.href };
  });
  for (const node of nodes)
    await query(
      node,
      `create schema if not exists store; ${schema.createTables}; ${schema.createFunctions}; ${schema.createIndexes}`,
    );
  const jobs = [];
  for (const table of schema.tables) jobs.push(await attach(run, table));
  for (const done of jobs) await done();
  for (const home of homes) await query(nodes[home]!, 'select open_accounts($1)', [home]);

  const acknowledged = new Map<number, number>();
  /**
   * A barrier after a copy. Each node commits one transfer under a new writer id (`writers`). `passed` has the nodes
   * that have applied all these transfers, so that their snapshots are consistent again.
   */
  let barrier: { readonly writers: Promise<number[]>; readonly passed: Set<number> } | null = null;
  let nextWriter = 1_000_000;
  let wasCopied = false;
  const isWriterMerging = writerMerges(cluster);

  async function transfer(home: number, writer: number, { choice }: Client): Promise<number> {
    const own = Array.from({ length: schema.accountsPerNode }, (_, at) => home * schema.accountsPerNode + at);
    const call = `transfer(${writer}, ${choice.some(own, 2).join()}, ${choice.between(1, 99)}, ${choice.chance(12)})`;
    await query(nodes[home]!, `select ${call}`);
    acknowledged.set(writer, (acknowledged.get(writer) ?? 0) + 1);
    return writer;
  }

  async function write(client: Client, home = client.choice.of(homes)): Promise<boolean> {
    const { id, choice } = client;
    const writer = await transfer(home, 10 * id + home, client);
    const calls = [
      `place_order(${writer}, ${choice.below(4)})`,
      `add_line(${writer}, ${choice.of([0, 7])})`,
      `delete_oldest_order(${writer})`,
    ];
    await query(nodes[home]!, `select ${choice.of(calls)}`);
    return true;
  }

  /** Reads and checks a snapshot. Returns null while copied rows may be ahead of the change logs. */
  async function read(place: number, client: Client): Promise<schema.Snapshot | null> {
    const passedBefore = barrier?.passed.has(place) === true ? barrier : null;
    const snapshot = (await query<schema.Snapshot>(nodes[place]!, schema.readSnapshot))[0]!;
    if (isWriterMerging(snapshot.faults.length > 0) || run.isCopying) {
      wasCopied = true;
      barrier = null;
      return null;
    }
    if (wasCopied && (barrier === null || barrier !== passedBefore)) {
      const mark = (home: number) => surely('a transfer commits', () => transfer(home, nextWriter++, client));
      const { writers, passed } = (barrier ??= { writers: Promise.all(homes.map(mark)), passed: new Set() });
      if (snapshot.parked > 0 || (await writers).some((writer) => !(writer in snapshot.transfers)))
        return null;
      passed.add(place);
    }
    expect({ node: place + 1, faults: snapshot.faults.slice(0, 10) }).toEqual({
      node: place + 1,
      faults: [],
    });
    return snapshot;
  }

  /** Locks rows that another node writes, until a replicated transaction is parked. Then reads a snapshot. */
  async function lock(client: Client): Promise<boolean> {
    const { choice } = client;
    const [place, home] = choice.some(homes, 2) as [number, number];
    const rows = choice.chance(70) ? `accounts where home = ${home}` : `orders where writer % 10 = ${home}`;
    const isParked = await withUserSession(nodes[place]!, async (session) => {
      await session.query(
        `begin; select from ${rows} order by ctid for ${choice.of(['share', 'update', 'no key update'])}`,
      );
      // Write there at once. With many nodes and few writes, the other client would seldom do so in time.
      await write(client, home);
      for (let looks = 0; looks < 20 * (run.options.slowdown ?? 1); looks++, await sleep(200))
        if ((await session.query('select from pgquorum.parked limit 1')).rowCount! > 0)
          return ((await read(place, client))?.parked ?? 0) > 0;
      return false;
    });
    // Pause, so that other clients also read snapshots while nothing is parked.
    if (isParked) await sleep(2000);
    return isParked;
  }

  return {
    steps: {
      'transactions by SQL': write,
      snapshots: async (client) => (await read(client.choice.of(homes), client)) !== null,
      'snapshots beside parked transactions': lock,
    },
    pauseMs: 250,
    check: async () => {
      for (const place of cluster.places) {
        const { faults, transfers } = (await query<schema.Snapshot>(nodes[place]!, schema.readSnapshot))[0]!;
        const lost = [...acknowledged].filter(([writer, count]) => (transfers[writer] ?? 0) < count);
        const conflicts = await cluster.query(
          place,
          'select key from pgquorum.conflict where collection = any ($1)',
          [schema.tables],
        );
        expect({ faults, lost, conflicts }).toEqual({ faults: [], lost: [], conflicts: [] });
      }
    },
  };
};

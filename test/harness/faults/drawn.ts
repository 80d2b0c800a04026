/** Faults that need the tables or the writers of a drawn configuration. */
import { eventually, longWait } from '#testing/wait.ts';
import { baseBackup } from '../../identity/copies.ts';
import type { Cluster } from '../cluster.ts';
import { isExplained, surely, type Fault, type Run } from '../run.ts';
import { placesWith, requestEmbedder, switchEmbedderOn, type Table } from '../workloads/drawn-tables.ts';
import type { Writers } from '../workloads/drawn.ts';
import { partition } from './network.ts';
import { serverKilled } from './processes.ts';
import { nodeRestored } from './topology.ts';

interface Confirmed {
  readonly origin: number;
  readonly position: string;
}

/** Waits until all nodes have all values that the node has committed. A change that is only parked may lack some. */
async function confirmOnAll(cluster: Cluster, place: number): Promise<Confirmed> {
  await using session = await cluster.session(place);
  const { rows } = await session.query<Confirmed>(
    `select number as origin, (pg_current_wal_lsn() - '0/0')::text as position from pgquorum.node`,
  );
  await eventually('all nodes have the commits', () => session.query(`call pgquorum.await_replicas('all')`));
  return rows[0]!;
}

/**
 * Gateways and the embedder write until the node stops. If such a change has left out values that only this node had,
 * it becomes a dead letter, which an operator discards. The checkers still demand each acknowledged value.
 */
async function discardLostChanges(cluster: Cluster, { origin, position }: Confirmed): Promise<void> {
  const lostIn = async (table: string) => {
    const sql = `select n.name || '.' || w.id as id from pgquorum.${table} w, pgquorum.node n
      where w.lacks_row and w.origin = $1 and w.position > $2`;
    return (await cluster.everywhere<{ id: string }>(sql, [origin, position])).flat();
  };
  await eventually(
    'no change waits for lost values',
    async () => (await lostIn('parked')).length === 0,
    longWait,
  );
  for (const { id } of await lostIn('dead_letter')) await cluster.client().deadLetters.discard(id);
}

/**
 * Takes a snapshot of the node, lets the clients go on, and restores the snapshot. The clients write to the restored
 * node before its replicator returns.
 */
export const snapshotRestored =
  (clients: readonly Pick<Writers, 'keptFrom'>[]): Fault =>
  async (target) => {
    const { run, cluster, place, server, replicator } = target;
    const snapshot = `${server.dataDir}-snapshot`;
    await baseBackup(server, snapshot, []);
    await run.goesOn(undefined, 2);
    // A commit in direct SQL that no other node has may be lost with its node. The SQL port goes on.
    using kept = new DisposableStack();
    for (const client of clients) kept.use(await client.keptFrom(place));
    const confirmed = await confirmOnAll(cluster, place);
    // With Kafka, this replicator must send the last writes of the node.
    const renumbered = await nodeRestored(snapshot, () => replicator.stop())(target);
    return async () => {
      await replicator.start();
      await renumbered();
      await discardLostChanges(cluster, confirmed);
    };
  };

/** Begins the move from the WAL to Kafka. One replicator gets its brokers only when the fault ends. */
export const logMoves: Fault = async ({ run, cluster, choice }) => {
  const last = choice.fork('log moves').of(cluster.places);
  const restart = async (at: number): Promise<void> => {
    await cluster.replicators[at]!.stop();
    await cluster.replicators[at]!.start();
  };
  run.say(`the log moves to Kafka, and ${cluster.nodes[last]!.name} comes last`);
  await cluster.decideMoveToKafka();
  for (const at of cluster.places) if (at !== last) await restart(at);
  return async () => {
    await restart(last);
    const onWal = async () =>
      (await cluster.everywhere(`select from pgquorum.source where log = 'wal'`)).flat();
    await eventually('all edges read Kafka', async () => (await onWal()).length === 0, longWait);
    run.say('the log has moved');
  };
};

/** Adds a column on one node, whose writers use it at once. The other nodes get it when the fault ends. */
export const columnAdded =
  (tables: readonly Table[]): Fault =>
  async ({ cluster, place }) => {
    const add = async (table: Table, at: number): Promise<void> => {
      const sql = `set local lock_timeout = 500; alter table ${table.relation} add column if not exists added text`;
      await surely('the column is added', () => cluster.query(at, sql), '55P03');
      table.migrated.add(at);
    };
    for (const table of tables) await add(table, place);
    return async () => {
      for (const table of tables) for (const at of placesWith(cluster, table)) await add(table, at);
    };
  };

/**
 * Switches the embedder on while a transaction holds the table on the node. That transaction then changes a text.
 * pgquorum may refuse the embedder until the transaction has ended.
 */
export const embedderComesLate =
  (table: Table): Fault =>
  async ({ cluster, place }) => {
    await using session = await cluster.session(place);
    await session.query(`begin; lock table ${table.relation} in row exclusive mode`);
    const isAccepted = await requestEmbedder(cluster, table).then(
      () => true,
      (cause: unknown) => {
        if (!isExplained(cause)) throw cause;
        return false;
      },
    );
    const waitingSql = `select from ${table.relation} where id = 'idle 1' and embedding is null`;
    if (isAccepted)
      await eventually(
        'the node has the embedding',
        async () => (await session.query(waitingSql)).rowCount === 0,
      );
    await session.query(
      `update ${table.relation} set ${table.setTextSql('edited')} where id = 'idle 1'; commit`,
    );
    return () => isAccepted || switchEmbedderOn(cluster, table);
  };

/** Two nodes accept the same unique value. The fault ends when one of them changes it. */
export const uniqueValuesClash =
  ({ relation }: Table): Fault =>
  async ({ run, cluster, place }) => {
    await using first = await cluster.session(place);
    await using second = await cluster.session((place + 1) % run.initialNodes.length);
    await first.query(`begin; insert into ${relation} (id, email) values ('idle ann', 'same')`);
    await second.query(`insert into ${relation} (id, email) values ('idle bob', 'same')`);
    await first.query('commit');
    return () => cluster.query(place, `update ${relation} set email = 'other' where id = 'idle ann'`);
  };

/** Waits for more commits of the SQL port than its clients can have begun already. */
export const portGoesOn = (run: Run): Promise<void> => run.goesOn(['port'], 12);

/** Moves the writer to the next node, and at the end to the one after that. */
export const writerMoved: Fault = async ({ run, cluster, place }) => {
  const moveBy = (steps: number) => {
    const to = cluster.nodes[(place + steps) % run.initialNodes.length]!.name;
    return surely(`the writer moves to ${to}`, () => cluster.client().cluster.moveWriter({ to }));
  };
  await moveBy(1);
  return () => moveBy(2);
};

/** Kills the writer when the node that ranks next lacks its last commits. Kafka still brings them to that node. */
export const writerKilledAhead: Fault = async (target) => {
  const { run, cluster, place, server } = target;
  const successor = run.initialNodes.find((other) => other !== place)!;
  const reconnect = partition([cluster.regions.link(cluster.regionOf(successor), server.name)]);
  await portGoesOn(run);
  const restart = await serverKilled(target);
  reconnect();
  return restart;
};

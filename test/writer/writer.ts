/** Shared steps of the tests of the writer. */
import { expect } from '@jest/globals';
import { readTopology } from '#core/topology/control/tables.pg.ts';
import { readOn } from '#testing/query.pg.ts';
import { writerSettingOf } from '#core/writer/rules/terms.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';

/** A busy machine does not move the writer, and anti-entropy copies nothing. */
export const patient = { PGQUORUM_FAILURE_TIMEOUT_MS: '20000', PGQUORUM_VERIFY_ROWS_PER_S: '0' };

const isOpenSql = `exists (select from pgquorum.lease l
  where l.resource = 'pgquorum:writer' and l.epoch = pg_sequence_last_value('pgquorum.writer_open'))`;

export const isOpen = async (cluster: Cluster, place: number): Promise<boolean> =>
  (await cluster.query(place, `select where ${isOpenSql}`)).length > 0;

/** Waits until one of these nodes is the open writer, and returns its place. */
export async function opened(cluster: Cluster, places: readonly number[]): Promise<number> {
  const find = async () => {
    for (const place of places) if (await isOpen(cluster, place)) return { place };
    return undefined;
  };
  return (await eventually('a writer is open', find, { ...longWait, everyMs: 20 })).place;
}

/** Moves the writer, and waits until the cluster has recorded that. */
export async function moveTo(cluster: Cluster, place: number): Promise<void> {
  const to = cluster.nodes[place]!.name;
  await eventually(`the writer moves to ${to}`, () => cluster.client().cluster.moveWriter({ to }), longWait);
  expect(await isOpen(cluster, place)).toBe(true);
  await eventually(
    'the writer is recorded',
    async () => writerSettingOf(await readOn(cluster.nodes[place]!, readTopology)).last?.node === to,
  );
}

export const prefer = (cluster: Cluster, ...order: string[]) =>
  cluster.insist('PUT', '/v1/cluster/writer/order', { order });

/** Inserts a row, and waits until a majority has it. */
export async function commit(cluster: Cluster, place: number, id: string): Promise<void> {
  await cluster.query(place, 'insert into docs (id) values ($1)', [id]);
  await cluster.query(place, 'call pgquorum.await_replicas(timeout_ms => 120000)');
}

/** Waits until no late commit can arrive any more, and dismisses those that have. */
export const dismissLate = (cluster: Cluster) =>
  eventually(
    'all cuts are closed',
    async () => {
      const { cuts } = writerSettingOf(await cluster.topology());
      if (cuts.every(({ state }) => state === 'closed')) return true;
      await cluster.client().cluster.dismissLateTransactions({});
      return false;
    },
    { ...longWait, everyMs: 500 },
  );

export const has = async (cluster: Cluster, place: number, id: string, table = 'docs'): Promise<boolean> =>
  (await cluster.query(place, `select from ${table} where id = $1`, [id])).length > 0;

/** Waits until health says why the writer is not open, or until `isOver` holds. */
export const waitsFor = (cluster: Cluster, why: RegExp, isOver?: () => Promise<boolean>) =>
  eventually(
    'health says what the writer waits for',
    async () => {
      if (await isOver?.()) return true;
      const { problems } = await cluster.client().cluster.health();
      expect(problems).toContainEqual(
        expect.objectContaining({ code: 'no_writer', why: expect.stringMatching(why) }),
      );
      return true;
    },
    longWait,
  );

export async function attachSchema(cluster: Cluster, schema: string): Promise<void> {
  const { job } = await cluster.client().collections.attachSchemas({ schemas: [schema], fix: true });
  expect(await cluster.finished(job!.id, longWait)).toMatchObject({ state: 'done' });
}

/**
 * A Kafka topic may have changes from a time when its node had another node number. If such changes are parked, they
 * must be retried like all others.
 */
import { expect, test } from '@jest/globals';
import type { ChangeLogReader } from '#core/changelog/port.ts';
import { eventually } from '#testing/wait.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { startCluster } from '../harness/cluster.ts';
import { openWal } from '../harness/edges.ts';

const former = 9 as NodeNumber;

/** The log of a node that had another number when it wrote. */
const ofFormer = (reader: ChangeLogReader): ChangeLogReader => ({
  origin: reader.origin,
  confirm: (position) => reader.confirm(position),
  positions: () => reader.positions(),
  close: () => reader.close(),
  async *read(options) {
    for await (const batch of reader.read(options)) yield { ...batch, origin: former };
  },
});

test('a change of a former number that waits for a locked row is applied once the row is free', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const [origin] = cluster.numbered;
  cluster.edges.start(0, 1, { openReader: (start) => Promise.resolve(ofFormer(openWal(origin!, start))) });
  const said = async () =>
    (await cluster.query<{ metadata: unknown }>(1, `select metadata from docs where id = 'k'`))[0]?.metadata;
  const parked = () => cluster.query<{ origin: number }>(1, 'select origin from pgquorum.parked');
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]', '{"said":"first"}')`);
  await eventually('the row has come', async () => (await said()) !== undefined);

  const user = await cluster.session(1);
  await user.query(`begin; select from docs where id = 'k' for update`);
  await cluster.query(0, `update docs set metadata = '{"said":"second"}' where id = 'k'`);
  expect(await eventually('it is parked', async () => (await parked())[0])).toEqual({
    origin: origin!.number,
  });
  await user.query('commit');
  await eventually('nothing is parked', async () => (await parked()).length === 0);
  expect(await said()).toEqual({ said: 'second' });
});

/**
 * A gateway request that was repeated on another node must count as one write. This must also be true if one of its
 * writes was overwritten before it left its node. Re-read values (an unchanged vector, a large transaction) and copies
 * have only the newest state of a key.
 */
import { expect, test } from '@jest/globals';
import { copying } from '#testing/copier.pg.ts';
import { listeningLogger } from '#testing/logger.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const dimension = 1024; // 4 kB: stored in TOAST, so the WAL of an update omits the vector if it is unchanged
const request = '0190b2a4-0000-7000-8000-00000000abcd';

const vector = `[${Array.from({ length: dimension }, (_, at) => (at % 7) / 8).join(',')}]`;

async function repeatElsewhere(cluster: Cluster, { crdt }: { crdt: boolean }): Promise<void> {
  await cluster.create('docs', {
    dimension,
    ...(crdt ? { conflicts: { strategy: 'crdt', crdt: { hits: 'pn-counter' } } } : {}),
  });
  await cluster.query(0, `insert into docs values ('k', $1, '{}')`, [vector]);
  cluster.edges.startAll();
  await cluster.edges.applied();
  await cluster.edges.stop();
  for (const place of [0, 1]) {
    const client = await cluster.session(place);
    await client.query(
      `begin; set local pgquorum.request = '${request}'; update docs set metadata = '{"by":"the request"}'; commit`,
    );
  }
  // Before anyone reads the repeated write, another write that has not seen the first attempt overwrites it.
  await cluster.query(1, `update docs set metadata = '{"by":"another"}'`);
}

const openAt = (cluster: Cluster, place: number) =>
  cluster.query(place, `select key, loser_origin as origin from pgquorum.conflict where state = 'open'`);
const heardAt = (cluster: Cluster, place: number) =>
  cluster.query(
    place,
    `select origin, clock is not null as clocked from pgquorum.request where request = $1 order by origin`,
    [request],
  );

test.each([
  ['its unchanged vector', {}],
  ['its large transaction', { transactionBytesMax: 1 }],
] as const)(
  'every node learns of a repeat that was overwritten before it was read again for %s',
  async (_, overrides) => {
    await using cluster = await startCluster({ count: 3, started: 'nodes' });
    await repeatElsewhere(cluster, { crdt: false });
    cluster.edges.startAll(overrides);
    await cluster.edges.applied();
    await cluster.edges.applied();
    for (const place of [0, 1, 2]) {
      expect(await openAt(cluster, place)).toEqual([]);
      expect(await heardAt(cluster, place)).toEqual([
        { origin: 1, clocked: false },
        { origin: 2, clocked: false },
      ]);
    }
    const [first, second, third] = await cluster.states('docs');
    expect(second).toEqual(first);
    expect(third).toEqual(first);
  },
);

test.each([false, true])(
  'a copy of whole states contains the requests of overwritten writes (CRDT fields: %s)',
  async (crdt) => {
    await using cluster = await startCluster({ count: 3, started: 'nodes' });
    await repeatElsewhere(cluster, { crdt });
    // The third node gets the first attempt through its log, and the rest through a copy.
    cluster.edges.start(0, 2);
    await cluster.edges.applied();
    const options = {
      cluster: cluster.name,
      source: cluster.numbered[1]!,
      target: cluster.numbered[2]!,
      logger: listeningLogger().logger,
      signal: new AbortController().signal,
    };
    for await (const step of copying(options, (copy) => copy.keys('docs', [['k']])))
      expect(step.refused).toEqual([]);
    expect(await openAt(cluster, 2)).toEqual([]);
    expect(await heardAt(cluster, 2)).toEqual([
      { origin: 1, clocked: crdt },
      { origin: 2, clocked: crdt },
    ]);
  },
);

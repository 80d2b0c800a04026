/**
 * Measures transactions through the gateway, by one client and in turns with plain writes of the same rows. There are
 * four nodes with replicators, and everything runs on one machine.
 *
 * - `two-phases`: two rows on different nodes, compared with two plain writes one after the other.
 * - `one-node`: rows of a collection that every node holds, compared with a batch.
 *
 *     npx node dist/bench/transactions.bench.js [two-phases] [one-node]
 */
import { randomBytes } from 'node:crypto';
import { readMap } from '#core/collections/shard-map.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { chosen, finish, median, rounds, show, size, title } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { dimension, rowId } from './setup/rows.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';
import { byIndex, index } from './setup/vector-index.ts';

const pairs = size('PAIRS', byIndex(15, 100));
const shards = 16;
const ways = chosen(['two-phases', 'one-node'] as const);

title(`transactions, ${dimension} dimensions, ${rounds * pairs} of each`);
await using servers = await startBenchServers(4);
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using _replicator = await ReplicatorProcess.start({
  pair: { servers },
  serves: servers.nodes.map(({ name }) => name),
});
await using gateway = await GatewayProcess.start(servers);

async function send(method: 'PUT' | 'POST', path: string, body: string): Promise<void> {
  const status = await gateway.send(method, path, body);
  if (status !== 200 && status !== 201) throw new Error(`${path}: the gateway answered ${status}`);
}

const create = (name: string, replicationFactor?: number): Promise<void> =>
  send('PUT', `/v1/collections/${name}`, JSON.stringify({ dimension, index, shards, replicationFactor }));

function vectorOf(id: string) {
  const floats = Float32Array.from(randomBytes(dimension), (byte) => byte / 256);
  return { id, embedding: { base64: Buffer.from(floats.buffer).toString('base64') } };
}

interface Comparison {
  readonly name: string;
  readonly collection: string;
  readonly level: string;
  /** New ids. Each list is one plain request, and all of them together are one transaction. */
  readonly requests: () => readonly (readonly string[])[];
  readonly against: string;
  readonly goal: number;
}

async function compare({ name, collection, level, requests, against, goal }: Comparison): Promise<void> {
  const timed = async (path: string, bodies: readonly object[]): Promise<number> => {
    const texts = bodies.map((body) => JSON.stringify(body));
    const beganMs = performance.now();
    for (const text of texts) await send('POST', `${path}?consistency=${level}`, text);
    return performance.now() - beganMs;
  };
  const plain: number[] = [];
  const together: number[] = [];
  // The first round warms up.
  for (let at = -pairs; at < rounds * pairs; at++) {
    const batches = requests().map((ids) => ({ vectors: ids.map(vectorOf) }));
    const plainMs = await timed(`/v1/collections/${collection}/vectors`, batches);
    const operations = requests().map((ids) => ({ op: 'upsert', collection, vectors: ids.map(vectorOf) }));
    const togetherMs = await timed('/v1/transactions/run', [{ operations }]);
    if (at < 0) continue;
    plain.push(plainMs);
    together.push(togetherMs);
  }
  const ratio = median(together) / median(plain);
  show({
    name: `${name} at ${level.toUpperCase()}`,
    value: `p50 ${median(together).toFixed(1)} ms, ${median(plain).toFixed(1)} ms`,
    ratio,
    against,
    goal: { text: `at most ${goal}`, met: ratio <= goal },
  });
}

let count = 0;
const newId = (): string => rowId('row', count++);

/** Returns a function that makes two ids whose shards have no common replica. */
async function apart(collection: string): Promise<() => string[][]> {
  const map = await withConnection(servers.nodes[0]!, { application: 'bench' }, (client) =>
    readMap(client, collection),
  );
  const replicasOf = (id: string) => map.find(({ shard }) => shard === shardOf(id, { shards }))!.replicas;
  return () => {
    for (let tries = 0; tries < 10_000; tries++) {
      const [a, b] = [newId(), newId()];
      if (!replicasOf(a).some((node) => replicasOf(b).includes(node))) return [[a], [b]];
    }
    throw new Error(`any two shards of ${collection} have a common replica`);
  };
}

if (ways.includes('two-phases'))
  for (const [replicas, levels] of [
    [1, ['one']],
    [2, ['one', 'quorum']],
  ] as const) {
    const collection = `parts${replicas}`;
    await create(collection, replicas);
    const requests = await apart(collection);
    const name = `two phases, ${replicas === 1 ? 'one replica' : 'two replicas'},`;
    for (const level of levels)
      await compare({ name, collection, level, requests, against: 'two writes', goal: 3 });
  }

if (ways.includes('one-node')) {
  await create('docs');
  for (const rows of [1, 10, 100])
    for (const level of ['one', 'quorum']) {
      const requests = () => [Array.from({ length: rows }, newId)];
      const name = `one node, ${rows} ${rows === 1 ? 'row' : 'rows'},`;
      await compare({ name, collection: 'docs', level, requests, against: 'a batch', goal: 1.3 });
    }
}
finish();

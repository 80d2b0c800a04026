/** Throughput and lag, now and over time, while gateways, replicators and servers come and go. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { Result } from '#api/catalog.ts';
import type { Traffic } from '#core/health/traffic/samples.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { untilHealthy } from './health-fixture.ts';

const env = { PGQUORUM_HEARTBEAT_INTERVAL_MS: '100', PGQUORUM_METRICS_PORT: '0' };
const hourMs = 3_600_000;
let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, servers: true, replicators: 'each', env, collections: ['docs'] });
  ({ gateway } = cluster);
  await untilHealthy(gateway);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

const traffic = async (rangeMs = 360_000, of = gateway): Promise<Traffic> =>
  (await of.send('GET', `/v1/cluster/traffic?rangeMs=${rangeMs}`)).body as Traffic;
const overview = async () => (await gateway.send('GET', '/v1/overview')).body as Result<'getOverview'>;
const writesOf = ({ nodes }: Traffic, node: string) =>
  nodes.find(({ name }) => name === node)!.writesPerSecond;
const lagsOf = ({ edges }: Traffic, origin: string) => edges.find(({ from }) => from === origin)!.lagMs;
const since = (atMs: number, { from, stepMs }: Traffic, values: readonly (number | null)[]) =>
  values.filter((_, step) => Date.parse(from) + step * stepMs >= atMs);
const write = () =>
  gateway.sql(0, 'insert into docs (id) select gen_random_uuid()::text from generate_series(1, 50)');

/** Waits until a lag from n1 of at least this much was recorded after now. */
function untilLag(ms: number): Promise<Traffic> {
  const beganMs = Date.now();
  return eventually(`a lag of ${ms} ms is recorded`, async () => {
    const found = await traffic();
    return since(beganMs, found, lagsOf(found, 'n1')).some((lag) => lag! >= ms) && found;
  });
}

test('writes by SQL are counted on their node, and flow on its edge only', async () => {
  const now = await eventually('they flow', async () => {
    await write();
    const found = await overview();
    const isKnown = found.leader !== null && found.edges.every((edge) => edge.changesPerSecond !== null);
    const flow = found.edges.find(({ from }) => from === 'n1')!.changesPerSecond!;
    return isKnown && flow > 0 && found.nodes[0]!.writesPerSecond! > 0 && found;
  });
  expect(now).toMatchObject({ collections: 1, nodes: [{ role: 'voter' }, { writesPerSecond: 0 }] });
  expect(now.edges.find(({ from }) => from === 'n2')!.changesPerSecond).toBe(0);
  const past = await eventually('they are sampled', async () => {
    await write();
    const found = await traffic();
    return found.nodes.length === 2 && writesOf(found, 'n1').some((rate) => rate! > 0) && found;
  });
  expect(writesOf(past, 'n2').filter((rate) => rate! > 0)).toEqual([]);
});

test('the lag of an edge is recorded while the replicator of its target is down', async () => {
  await cluster.replicators[1]!.stop();
  await write();
  await untilLag(2500);
});

test('and while its target is down, also across a restart of the replicator that records it', async () => {
  await cluster.servers[1]!.stop();
  try {
    await eventually('the edge is reported down', async () => {
      const down = `select from pgquorum.watched where state = 'down' and since < now() - interval '2 s'`;
      return (await gateway.sql(0, `${down} and kind = 'edge' and origin < target`)).length > 0;
    });
    await cluster.replicators[0]!.stop();
    const restartMs = Date.now();
    await cluster.replicators[0]!.start();
    const found = await untilLag(3000);
    expect(found.unreachable).toEqual(['n2']);
    expect(since(restartMs, found, lagsOf(found, 'n1')).filter((lag) => lag !== null && lag < 2000)).toEqual(
      [],
    );
    // The node that is down has no current values, but its earlier values are still shown.
    expect(new Set(since(restartMs, found, [...writesOf(found, 'n2')]))).toEqual(new Set([null]));
    expect(writesOf(found, 'n2')).toContain(0);
  } finally {
    await cluster.servers[1]!.start();
  }
});

const plant = (node: number, atMs: number, figures: number[]) =>
  gateway.sql(
    node,
    `insert into pgquorum.sample select $1, array[a.number, a.number], array[a.number, b.number], $2
     from pgquorum.member a, pgquorum.member b
     where a.name = 'n1' and b.name = 'n2' and not (a.spare or a.retired or b.spare or b.retired)`,
    [atMs, figures],
  );

test('samples older than a day are deleted', async () => {
  await plant(0, Date.now() - 24 * hourMs - 1000, [1, 1]);
  const old = () => gateway.sql(0, 'select from pgquorum.sample where at_ms < $1', [Date.now() - hourMs]);
  await eventually('it is gone', async () => (await old()).length === 0);
});

test('a long range has the mean of writes and the peak of lag, and gaps, through any gateway', async () => {
  const atMs = Math.floor(Date.now() / hourMs - 3) * hourMs;
  await plant(0, atMs, [10, 5]);
  await plant(1, atMs, [20, 900]);
  await plant(1, atMs + 1000, [40, 7]);
  await plant(0, atMs + 480_000, [3, 4]);
  await using other = await cluster.startGateway();
  for (const target of [gateway, other]) {
    const found = await eventually('both nodes answer', async () => {
      const answer = await traffic(24 * hourMs, target);
      return answer.unreachable.length === 0 && answer;
    });
    expect(found).toMatchObject({ stepMs: 240_000, steps: 360 });
    expect(since(atMs, found, writesOf(found, 'n1')).slice(0, 4)).toEqual([30, null, 3, null]);
    expect(since(atMs, found, lagsOf(found, 'n1')).slice(0, 4)).toEqual([900, null, 4, null]);
  }
  using grpc = new GrpcClient(other.gateway.grpcPort);
  const sent = (await grpc.call('Cluster', 'GetTraffic', { rangeMs: 24 * hourMs })) as unknown as Traffic;
  const steps = since(atMs, { ...sent, stepMs: Number(sent.stepMs) }, lagsOf(sent, 'n1'));
  expect(steps.slice(0, 3)).toEqual([900, NaN, 4]);
});

test('the overview answers while no node does', async () => {
  await cluster.replicators[0]!.stop();
  await Promise.all(cluster.servers.map((node) => node.stop()));
  await eventually('all are down', async () => (await overview()).health.status === 'unavailable');
  await eventually('nothing is known', async () => (await overview()).collections === null);
  expect(await overview()).toMatchObject({ leader: null, nodes: [{ status: 'down' }, { status: 'down' }] });
});

/** Stops and starts replicators and servers, and checks the problems that health reports for the control plane. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import pg from 'pg';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import type { HealthProblem } from '#core/health/problems/problem.ts';
import type { Edge } from '#core/health/status/status.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Env, Program } from '../harness/program.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { metricsPortIn } from '../support/metric-lines.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem, type Advice } from './health-fixture.ts';
import { copyFolder } from '../identity/copies.ts';

const env = {
  PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
  PGQUORUM_LAG_READY_MAX_MS: '2500',
  PGQUORUM_METRICS_PORT: '0',
  PGQUORUM_FAILURE_TIMEOUT_MS: '2500',
  PGQUORUM_ELECTION_TIMEOUT_MS: '900',
};
let cluster: Cluster;
let gateway: TestGateway;

const replicatorOf = (name: string): Program => cluster.replicators[Number(name.slice(1)) - 1]!;
const start = (name: string, more?: Env) => replicatorOf(name).start(more);
const stop = (...names: string[]) => Promise.all(names.map((name) => replicatorOf(name).stop()));

const readinessOf = async (name: string): Promise<number> =>
  (await fetch(`http://127.0.0.1:${metricsPortIn(replicatorOf(name).log)}/readyz`)).status;

/** Follows the advice to end a session on n3. */
const endSession = ({ says }: Advice) => gateway.sql(2, says(/select pg_terminate_backend\(\d+\)/));

/** Waits until health reports only one problem. It must be about n3, and mention what the leader has `decided`. */
const untilOnlyProblem = (code: HealthProblem['code'], decided = 'declared down') =>
  eventually(
    `${code} is the only problem`,
    async () => {
      const { problems } = await healthOf(gateway);
      expect(problems).toMatchObject([{ code, node: 'n3', what: expect.stringContaining(decided) }]);
      return true;
    },
    { everyMs: 300 },
  );

const store = () => new TopologyStore(cluster.addresses());

/** Each failure of a node doubles the time that its return takes. So each group of tests has a new cluster. */
function withCluster(): void {
  beforeAll(async () => {
    cluster = await startCluster({
      servers: true,
      replicators: 'each',
      env,
      collections: { docs: { dimension: 1, shards: 1 } },
    });
    ({ gateway } = cluster);
    await untilHealthy(gateway);
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());
}

describe('a node that is behind or silent', () => {
  withCluster();

  test('a node that cannot reconcile a decision for long is named, with the lock in its way', async () => {
    const user = new pg.Client({
      connectionString: cluster.servers[2]!.url,
      application_name: 'a long write',
    });
    user.on('error', () => undefined); // the test follows the advice to terminate this session
    await user.connect();
    try {
      await user.query('begin; lock table pgquorum.member_lock in row share mode');
      await using decisions = store();
      const { history, index } = await decisions.propose({
        kind: 'describe-node',
        name: 'n1',
        zone: 'moved',
      });
      const problem = await untilProblem(gateway, { code: 'topology_behind', node: 'n3', cause: 'lock' });
      expect(problem.why).toContain('application "a long write") holds a lock on table pgquorum.member_lock');
      expect(problem.since).toBe([...history.values()].find((decision) => decision.index === index)!.at);
      await followAdvice(gateway, { code: 'topology_behind', cause: 'lock' }, endSession);
    } finally {
      await user.end();
    }
    await untilHealthy(gateway);
  });

  test('a dead node is one problem, which ends when its server is started', async () => {
    await cluster.servers[2]!.stop();
    await untilOnlyProblem('node_unreachable');
    await followAdvice(gateway, { code: 'node_unreachable', node: 'n3' }, ({ says }) => {
      says(/^start the server/);
      return cluster.servers[2]!.start();
    });
    await untilHealthy(gateway);
  });

  test('what the leader says of a node is a problem if the gateway sees nothing wrong with that node', async () => {
    const patient = { PGQUORUM_FAILURE_TIMEOUT_MS: '600000', PGQUORUM_LAG_READY_MAX_MS: '600000' };
    await using other = await cluster.startGateway(patient);
    const bringBack = ({ says }: Advice) => start(says(/check that node (\w+) and its replicator run/));
    const stopped = stop('n3');
    await followAdvice(other, { code: 'node_suspected', node: 'n3' }, async (advice) => {
      await stopped;
      await bringBack(advice);
    });
    await untilHealthy(gateway);

    await stop('n3');
    const user = new pg.Client(cluster.servers[2]!.url).on('error', () => undefined);
    await user.connect();
    try {
      await user.query('begin; lock table pgquorum.progress in exclusive mode');
      await followAdvice(other, { code: 'node_declared_down', node: 'n3' }, async (advice) => {
        await using decisions = store();
        expect((await decisions.read()).liveness.get('3')).toMatchObject({
          state: 'down',
          since: advice.since,
        });
        await bringBack(advice);
      });
      await untilOnlyProblem('node_returning', 'is back');
      await followAdvice(gateway, { code: 'node_returning', node: 'n3', cause: 'lock' }, endSession);
    } finally {
      await user.end();
    }
    await untilHealthy(gateway);
  });
});

describe('voters that are missing', () => {
  withCluster();

  test('an absent replicator is one problem, and the gateway and the other replicators stay ready', async () => {
    await stop('n3');
    await gateway.sql(0, `insert into docs (id) values ('not on n3')`);
    await eventually('n3 lags', async () => {
      const { edges } = (await gateway.send('GET', '/v1/replication/lag')).body as { edges: Edge[] };
      return edges.some(({ to, state }) => to === 'n3' && state === 'lagging');
    });
    expect((await gateway.send('GET', '/readyz')).status).toBe(200);
    expect([await readinessOf('n1'), await readinessOf('n2')]).toEqual([200, 200]);
    await untilOnlyProblem('node_silent');
    await followAdvice(gateway, { code: 'node_silent', node: 'n3' }, ({ says }) =>
      start(says(/start a replicator for node (\w+)/)),
    );
    await untilHealthy(gateway);
  });

  /** Acquires a lease, and returns its epoch. */
  const lease = (resource: string): Promise<number> =>
    eventually(`the lease of ${resource} is granted`, async () => {
      const request = { body: { holder: 'a', ttlMs: 60_000 } };
      const { status, body } = await gateway.send('POST', `/v1/leases/${resource}`, request);
      expect({ status: status < 300, body }).toMatchObject({ status: true });
      return Number((body as { epoch: string }).epoch);
    });
  const eraOf = (epoch: number): number => Math.floor(epoch / 1_000_000);
  const neverByItself = { PGQUORUM_RESUME_AFTER_MS: '0' };
  const soon = { PGQUORUM_RESUME_AFTER_MS: '500' };

  /** Restarts the server of n2 and also its replicator, so that the replicator forgets what it has written. */
  async function restartN2(more: Record<string, string>, whileDown?: () => Promise<void>): Promise<void> {
    await stop('n2');
    await cluster.servers[1]!.stop();
    await whileDown?.();
    await cluster.servers[1]!.start();
    await start('n2', more);
  }

  test('without the replicators of most voters nobody leads', async () => {
    await stop('n2', 'n3');
    await followAdvice(gateway, { code: 'no_leader', cause: 'no_replicator' }, async ({ what, says }) => {
      expect(what).toContain('writes and reads go on');
      await start(says(/start the database and a replicator for (n2), n3/), neverByItself);
    });
  });

  test('a member whose replicator finds its last write takes part at once, while a voter is down', async () => {
    await cluster.servers[2]!.stop();
    await lease('before-the-restart');
    await cluster.servers[1]!.restart();
    expect(eraOf(await lease('remembered'))).toBe(0);
  });

  test('without that memory it resumes by itself, in an era that health names until all have it', async () => {
    await restartN2(soon);
    expect(eraOf(await lease('resumed'))).toBe(1);
    expect((await gateway.send('GET', '/v1/leases/remembered')).body).toMatchObject({ holder: null });
    await followAdvice(gateway, { code: 'new_era' }, async ({ says }) => {
      says(/start the database and a replicator for n3/);
      await cluster.servers[2]!.start();
      await start('n3');
    });
    await untilHealthy(gateway);
  });

  test('a setting keeps the member waiting, and the missing voter ends that without a new era', async () => {
    await stop('n3');
    await restartN2(neverByItself);
    const why = expect.stringContaining('PGQUORUM_RESUME_AFTER_MS is 0') as unknown as string;
    await eventually('health names the setting', async () => {
      const { problems } = await healthOf(gateway);
      expect(problems).toContainEqual(expect.objectContaining({ code: 'member_waiting', why }));
      expect(problems).not.toContainEqual(expect.objectContaining({ code: 'no_leader' }));
      return true;
    });
    const [server] = await gateway.sql<{ started: Date }>(1, 'select pg_postmaster_start_time() as started');
    await followAdvice(gateway, { code: 'member_waiting', node: 'n2' }, async ({ since, says }) => {
      expect(since).toBe(server!.started.toISOString());
      await start(says(/^start the database and a replicator for (n3)/));
    });
    expect(eraOf(await lease('confirmed'))).toBe(1);
    await untilHealthy(gateway);
  });

  test('a member that is known to have lost writes waits for one call, and then epochs jump', async () => {
    const { dataDir } = cluster.servers[1]!;
    const backup = `${dataDir}-backup`;
    await restartN2(soon, () => copyFolder(dataDir, backup));
    await untilHealthy(gateway);
    await stop('n3');
    await cluster.servers[2]!.stop();
    const epoch = await lease('forgotten');
    await restartN2(soon, () => copyFolder(backup, dataDir));
    await eventually('health names the loss', async () =>
      /was restored/.test((await untilProblem(gateway, { code: 'member_waiting', node: 'n2' })).why),
    );
    await followAdvice(gateway, { code: 'member_waiting', node: 'n2' }, async ({ call }) => {
      expect((await call()).body).toEqual({ resumed: ['n2'] });
    });
    expect(eraOf(await lease('forgotten'))).toBeGreaterThan(eraOf(epoch));
    await cluster.servers[2]!.start();
    await start('n3');
    await untilHealthy(gateway);
    expect(await gateway.sql(2, `select from pgquorum.lease where epoch <= ${epoch}`)).toEqual([]);
  });

  test('without a majority of the voters health says that writes at ONE go on and decisions do not', async () => {
    const beforeMs = Date.now();
    await Promise.all([cluster.servers[1]!.stop(), cluster.servers[2]!.stop()]);
    const problem = await untilProblem(gateway, { code: 'too_few_voters', cause: 'connection' });
    expect(problem).toMatchObject({
      what: expect.stringMatching(
        /^only 1 of 3 voters can take part: requests at quorum fail .* by SQL go on; .* cannot be changed/,
      ),
      next: expect.stringContaining('bring back n2 or n3'),
    });
    expect(Date.parse(problem.since)).toBeGreaterThan(beforeMs - 1000);
    const vectors = [{ id: 'a', embedding: [1] }];
    expect(
      await gateway.send('POST', '/v1/collections/docs/vectors?consistency=one', { body: { vectors } }),
    ).toMatchObject({
      status: 200,
    });
    expect((await healthOf(gateway)).status).toBe('degraded');
    await eventually(
      'the replicator of a stopped node is not ready',
      async () => (await readinessOf('n2')) === 503,
    );
    expect([(await gateway.send('GET', '/readyz')).status, await readinessOf('n1')]).toEqual([200, 200]);
  });
});

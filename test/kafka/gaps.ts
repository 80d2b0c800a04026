/**
 * Checks gaps (missed changes) in a cluster with Kafka as the change log. A gap must show in an event, in the status of
 * the edge and the replica, and in the readiness of the gateway and the replicator. It must be repaired automatically.
 */
import { expect } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { ClusterOptions } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { healthOf, isReplicating, untilProblem } from '../health/health-fixture.ts';
import {
  audit,
  impatient,
  settled,
  startWriting,
  arrives,
  type WrittenCluster,
} from '../identity/writers.ts';
import { metricsPortIn } from '../support/metric-lines.ts';

/** Three nodes, each with a replicator and a writer. */
export async function startWithKafka(brokers: ClusterOptions['brokers'] = 'shared'): Promise<WrittenCluster> {
  const replicatorEnv = { ...impatient, PGQUORUM_METRICS_PORT: '0' };
  const writing = await startWriting({
    brokers,
    replicators: 'each',
    gateways: 1,
    children: 'replicators',
    replicatorEnv,
  });
  await writing.cluster.query(0, `insert into docs values ('locked', '[1,2,3]', '{}')`);
  for (const server of writing.servers) await arrives(server, 'locked');
  return writing;
}

export async function readinessOf({ log }: Program) {
  const answer = await fetch(`http://127.0.0.1:${metricsPortIn(log)}/readyz`);
  return { ...((await answer.json()) as { waiting: string[]; resyncs: string[] }), status: answer.status };
}

/** How many events of this kind a node has recorded. */
export const happened = async (server: TestServer, what: string): Promise<number> =>
  (
    await query(server, `select from pgquorum.event where type = 'resync' and body ->> 'happened' = $1`, [
      what,
    ])
  ).length;

/** The row that a node has stored about the topic of `origin`. */
export async function sourceOn(server: TestServer, origin: string) {
  const sql = `select s.log_id as "logId", s.state from pgquorum.source s join pgquorum.member m on m.number = s.origin
    where s.log = 'kafka' and m.name = $1 and not m.retired`;
  return (await query<{ logId: string; state: string }>(server, sql, [origin]))[0]!;
}

export interface Gap {
  /** The origin of the missed changes. */
  readonly from: string;
  /** The index of the node that has missed them. */
  readonly to: number;
  readonly reason: RegExp;
}

const reasonsSql = `select e.body ->> 'reason' as reason from pgquorum.event e
  join pgquorum.member m on m.number = (e.body ->> 'from')::int
  where e.type = 'resync' and e.body ->> 'happened' = 'started' and m.name = $1 and e.arrival > $2 order by e.arrival`;

/**
 * Causes a gap with `lose`, and checks that it is reported everywhere. Meanwhile a locked row keeps the resync from
 * finishing. After that, the gap must be repaired automatically.
 */
export async function showsAndRepairs(
  { cluster, servers }: WrittenCluster,
  { from, to, reason }: Gap,
  lose: () => Promise<unknown>,
): Promise<void> {
  const { name } = servers[to]!;
  const [last] = await cluster.query(to, 'select coalesce(max(arrival), 0)::text as at from pgquorum.event');
  {
    await using user = await cluster.session(to);
    await user.query(`begin; select from docs where id = 'locked' for update`);
    await lose();
    const first = async () => (await cluster.query(to, reasonsSql, [from, last!['at']]))[0];
    expect((await eventually('an event reports the gap', first, longWait))['reason']).toMatch(reason);
    await eventually('the replicator is not ready', async () => {
      const resyncs = expect.arrayContaining([`${from} to ${name}`]);
      expect(await readinessOf(cluster.replicators[to]!)).toMatchObject({ status: 503, resyncs });
      return true;
    });
    await eventually(
      'the gateway shows it',
      async () => {
        const { edges } = await cluster.call<{ edges: object[] }>('GET', '/v1/replication/lag');
        expect(edges).toContainEqual(expect.objectContaining({ from, to: name, state: 'resync' }));
        const { items } = await cluster.call<{ items: object[] }>('GET', '/v1/replication/replicas');
        expect(items).toContainEqual(expect.objectContaining({ id: name, status: 'resync' }));
        return true;
      },
      { everyMs: 300 },
    );
    await untilProblem(cluster.gateway, { code: 'edge_resync', node: name });
  }
  await eventually(
    `the edge from ${from} to ${name} is ready`,
    async () => (await sourceOn(servers[to]!, from)).state === 'ready',
    longWait,
  );
}

/** Waits until everything is repaired and all processes report that they are ready. */
export async function allReady(writing: WrittenCluster): Promise<void> {
  await settled(writing);
  for (const replicator of writing.cluster.replicators)
    await eventually(`${replicator.name} is ready`, async () => {
      expect(await readinessOf(replicator)).toMatchObject({ status: 200, waiting: [] });
      return true;
    });
  await eventually('changes move', async () => isReplicating(await healthOf(writing.cluster.gateway)));
}

export async function finish(writing: WrittenCluster): Promise<void> {
  await audit(writing);
  for (const replicator of writing.cluster.replicators) await replicator.stop();
}

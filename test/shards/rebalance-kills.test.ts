/**
 * On six nodes, a rebalance and a move run while clients write and search. Replicators and a server are killed
 * meanwhile. No search may miss a row, no acknowledged write may be lost, and at the end all replicas must be equal.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { createCollection } from '#core/ddl/create/change.pg.ts';
import type { RebalancePlan } from '#core/rebalancing/plan/plan.ts';
import type { JobView } from '#core/jobs/job.ts';
import { testDefinition } from '#testing/definition.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { placedExactly } from '../harness/checkers/placed.ts';
import { jobWait } from '../harness/faults/topology.ts';

const definition = { ...testDefinition, shards: isLong ? 6 : 4, replicationFactor: 3 };
const oldRows = 40 * definition.shards;
/** Half of the replicas move to the three empty nodes. */
const moves = (3 * definition.shards) / 2;

/** Clients of the gateway. A request may be refused while a server is down, but an answer must be right. */
class Clients {
  /** Key -> the last number that was acknowledged at QUORUM. */
  readonly written = new Map<string, number>();
  readonly wrong: string[] = [];
  searches = 0;
  readonly #cluster: Cluster;
  readonly #running: Promise<unknown>;
  #isStopped = false;

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
    this.#running = Promise.all([this.#repeat((at) => this.#write(at)), this.#repeat(() => this.#search())]);
    this.#running.catch(() => undefined); // `stop` throws the error
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    await this.#running;
  }

  async #repeat(work: (at: number) => Promise<void>): Promise<void> {
    for (let at = 0; !this.#isStopped; at += 1) await Promise.all([work(at), sleep(isLong ? 100 : 500)]);
  }

  async #post<T>(path: string, body: object): Promise<T | null> {
    const answer = await this.#cluster.gateway.send('POST', `/v1/collections/docs/${path}`, { body });
    if (![200, 503, 504].includes(answer.status)) this.wrong.push(JSON.stringify(answer.body));
    return answer.status === 200 ? (answer.body as T) : null;
  }

  async #write(at: number): Promise<void> {
    const vectors = [`new${at}`, `again${at % 20}`].map((id) => ({
      id,
      embedding: [at, 1, 1],
      metadata: { at },
    }));
    const answer = await this.#post<{ results: { id: string; error?: object }[] }>(
      'vectors?consistency=quorum',
      {
        vectors,
      },
    );
    for (const { id, error } of answer?.results ?? []) if (error === undefined) this.written.set(id, at);
  }

  async #search(): Promise<void> {
    const search = { embedding: [1, 1, 1], k: 2 * oldRows, filter: { old: true }, exact: true };
    const answer = await this.#post<{ matches: { id: string }[] }>('search', search);
    if (answer === null) return;
    this.searches += 1;
    const found = new Set(answer.matches.map(({ id }) => id)).size;
    if (found !== oldRows || answer.matches.length !== oldRows)
      this.wrong.push(`a search has ${answer.matches.length} matches with ${found} different keys`);
  }
}

test('a rebalance and a move survive kills under load, and searches miss nothing meanwhile', async () => {
  // Each copy takes two seconds, so that the kills happen during moves.
  const tuning = { resyncKeysPerS: 20 };
  const env = { PGQUORUM_VERIFY_ROWS_PER_S: '0' };
  await using cluster = await startCluster({
    count: 6,
    servers: true,
    replicators: 'each',
    env,
    tuning,
    children: 'replicators',
  });
  const nodes = cluster.addresses();
  const replicas = Array.from({ length: definition.shards }, () => ['n1', 'n2', 'n3']);
  await eventually('the collection exists', () =>
    createCollection({ nodes, name: 'docs', definition, place: () => replicas }).then(() => true),
  );
  await cluster.query(
    0,
    `insert into docs select 'k' || i, '[1,2,3]', '{"old": true}' from generate_series(1, ${oldRows}) i`,
  );
  await placedExactly(cluster.servers, 'docs', definition);
  const start = (path: string, body: object): Promise<string> =>
    eventually(
      `${path} starts`,
      async () => (await cluster.call<{ job?: JobView }>('POST', path, body)).job?.id,
    );
  const dryRun = () => cluster.call<RebalancePlan>('POST', '/v1/cluster/rebalance', { dryRun: true });
  const moving = (): Promise<string> =>
    eventually(
      'a shard is moving',
      async () => {
        const sql =
          'select n.name from pgquorum.shard_map m, unnest(m.next) n(name) where n.name <> all (m.replicas)';
        return (await cluster.query<{ name: string }>(0, sql))[0]?.name;
      },
      longWait,
    );
  const placeOf = (name: string): number => cluster.servers.findIndex((node) => node.name === name);
  const restart = async (name: string): Promise<void> => {
    await cluster.replicators[placeOf(name)]!.kill();
    await cluster.replicators[placeOf(name)]!.start();
  };
  await eventually('all nodes are up', async () => (await dryRun()).steps.length === moves);

  const clients = new Clients(cluster);
  try {
    const id = await start('/v1/cluster/rebalance', {});
    const { home } = await cluster.job(id);
    await moving();
    await restart(home);
    await eventually(
      'a shard was switched',
      async () => {
        const sql = `select from pgquorum.event where type = 'shard-moved'`;
        return (await cluster.query(0, sql)).length > 0;
      },
      longWait,
    );
    const victim = cluster.servers[placeOf(await moving())]!;
    await victim.kill9();
    await restart('n2');
    const searched = clients.searches;
    await eventually('searches go on', () => clients.searches > searched + 5);
    await victim.start();
    const ended = await cluster.finished(id, jobWait);
    // If a server is killed just as a shard is switched to it, it loses that replica. Another rebalance may be needed.
    if (cluster.log.includes('it does not have the rows: removing it')) {
      expect(ended).toMatchObject({ state: 'done' });
      await eventually(
        'each shard has three replicas again',
        async () =>
          (await cluster.map('docs')).every(({ replicas, next }) => replicas.length === 3 && next === null),
        longWait,
      );
      if ((await dryRun()).steps.length > 0)
        expect(await cluster.finished(await start('/v1/cluster/rebalance', {}), jobWait)).toMatchObject({
          state: 'done',
        });
    } else expect(ended).toMatchObject({ state: 'done', result: { moved: moves, skipped: 0 } });
    expect((await dryRun()).nodes.map(({ before }) => before.shards)).toEqual(nodes.map(() => moves / 3));

    const [first] = await cluster.query<{ replicas: string[] }>(
      0,
      'select replicas from pgquorum.shard_map where shard = 0',
    );
    const to = cluster.servers.find(({ name }) => !first!.replicas.includes(name))!.name;
    const move = await start('/v1/cluster/shards/docs/0/move', { from: first!.replicas[0], to });
    await moving();
    await restart((await cluster.job(move)).home);
    expect(await cluster.finished(move, jobWait)).toMatchObject({ state: 'done' });
  } finally {
    await clients.stop();
  }

  expect(clients.wrong).toEqual([]);
  expect(Math.min(clients.searches, clients.written.size)).toBeGreaterThan(20);
  const states = await placedExactly(cluster.servers, 'docs', definition);
  expect([...states.keys()].filter((key) => key.startsWith('k'))).toHaveLength(oldRows);
  const numberOf = (key: string): number => Number(/""at"": (\d+)/.exec(states.get(key) ?? '')?.[1] ?? -1);
  expect([...clients.written].filter(([key, at]) => numberOf(key) < at)).toEqual([]);
});

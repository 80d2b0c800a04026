/** Upgrades a cluster to the next release (next-release.ts), one process at a time, while clients use it. */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { sendProposal } from '#core/topology/control/tables.pg.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { PgquorumClient } from '../../libs/client/index.ts';
import type { Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { nextCommand, nextRelease, nextVersion } from './next-release.ts';
import { readyGateway, startMember, startReleases, type ReadyGateway } from './releases.ts';

const thisVersion = nextVersion - 1;
const patient = { timeoutMs: 60_000 };

/** Sends requests of each kind all the time, as through a load balancer. No request is retried. */
class Load {
  readonly failures: string[] = [];
  /** The ids of the rows that were acknowledged. */
  readonly written: string[] = [];
  readonly done = new Map<string, number>();
  /** The gateways that get requests, each with its running requests. */
  readonly #gateways = new Map<ReadyGateway, Set<Promise<void>>>();
  readonly #running: Promise<void>[];
  #isStopped = false;

  constructor(cluster: Cluster, gateways: readonly ReadyGateway[]) {
    for (const gateway of gateways) this.add(gateway);
    const write = async (client: PgquorumClient, id: string, consistency: 'one' | 'quorum' | 'all') => {
      const options = { ...patient, consistency, idempotencyKey: id };
      const [result] = (await client.vectors.upsert('docs', [{ id, embedding: [1, 2, 3] }], options)).results;
      if ('error' in result!) throw new Error(JSON.stringify(result));
      this.written.push(id);
      await client.vectors.get('docs', id, { ...patient, consistency: 'all' });
    };
    const kinds: Record<string, (client: PgquorumClient, id: string, count: number) => Promise<unknown>> = {
      write: (client, id, count) => write(client, id, (['one', 'quorum', 'all'] as const)[count % 3]!),
      search: (client) => client.vectors.search('docs', { embedding: [1, 2, 3], k: 3 }, patient),
      transaction: async (client, id) => {
        const vectors = [`${id} a`, `${id} b`].map((key) => ({ id: key, embedding: [1, 2, 3] }));
        await client.transactions.run([{ op: 'upsert', collection: 'docs', vectors }], patient);
        this.written.push(...vectors.map((vector) => vector.id));
      },
      // Each change of the throttle is an entry of the Raft log.
      decision: (client, _, count) => client.replication.setThrottle({ bytesPerSecond: 1e9 + count }),
      sql: async (_, id, count) => {
        await cluster.query(count % 3, `insert into docs values ('${id}', '[3,2,1]')`);
        this.written.push(id);
      },
    };
    this.#running = Object.entries(kinds).map(([kind, send]) => this.#run(kind, send));
  }

  async #run(kind: string, send: (client: PgquorumClient, id: string, count: number) => Promise<unknown>) {
    for (let count = 0; !this.#isStopped; count++) {
      const [{ client }, open] = [...this.#gateways][count % this.#gateways.size]!;
      const request = send(client, `${kind} ${count}`, count).then(
        () => undefined,
        (cause: unknown) => void this.failures.push(`${kind} ${count}: ${String(cause)}`),
      );
      open.add(request);
      await request;
      open.delete(request);
      this.done.set(kind, count + 1);
      await sleep(200); // leaves processor time to the processes that start
    }
  }

  add(gateway: ReadyGateway): void {
    this.#gateways.set(gateway, new Set());
  }

  async drain(gateway: ReadyGateway): Promise<void> {
    const open = this.#gateways.get(gateway)!;
    this.#gateways.delete(gateway);
    await Promise.all(open);
  }

  /** Waits until each gateway and each node has had further requests of each kind. */
  async goesOn(): Promise<void> {
    const before = new Map(this.done);
    const hasGone = ([kind, count]: [string, number]) => count > (before.get(kind) ?? 0) + 3;
    await eventually('requests go on', () => [...this.done].filter(hasGone).length === this.#running.length);
    expect(this.failures).toEqual([]);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isStopped = true;
    await Promise.all(this.#running);
  }
}

const metricsOf = async ({ url }: ReadyGateway) => (await fetch(`${url}/metrics`)).text();

const untilProcesses = ({ client }: ReadyGateway, versions: readonly number[]) =>
  eventually(`the processes know the versions ${versions.join()}`, async () => {
    const { processes } = await client.cluster.versions();
    return (
      processes
        .map(({ version }) => version - thisVersion)
        .toSorted((a, b) => a - b)
        .join() === versions.join()
    );
  });

/** Checks that no gateway and no Raft member, old or new, lets the command of the next release into the log. */
async function expectCommandHeldBack(cluster: Cluster, gateway: ReadyGateway, members: Program[]) {
  await expect(gateway.client.cluster.resumeVoters()).rejects.toMatchObject({
    code: 'upgrade_unfinished',
    detail: expect.stringContaining(`${nextCommand.kind} needs cluster version ${nextVersion}`),
  });
  for (const [place, { url }] of cluster.nodes.entries())
    await eventually('the member has refused the proposal', async () => {
      const proposal = { id: randomUUID(), by: 'a test', at: new Date().toISOString(), command: nextCommand };
      await withClient(url, (client) => sendProposal(client, proposal.id, proposal));
      return members[place]!.log.includes(`the command ${nextCommand.kind}`);
    });
  const entries = `select from pgquorum.raft_entry where position('${nextCommand.kind}' in data) > 0`;
  expect((await cluster.everywhere(entries)).flat()).toEqual([]);
}

test('no request fails while one process after the other is upgraded, and one goes back', async () => {
  await using cluster = await startReleases({});
  const { roots, nodes } = cluster;
  const replicators = await Promise.all(
    cluster.places.map((place) => startMember(cluster, roots.this, place)),
  );
  const gateways = await Promise.all([readyGateway(cluster, roots.this), readyGateway(cluster, roots.this)]);
  await gateways[0].client.collections.put('docs', { dimension: 3 });
  await using load = new Load(cluster, gateways);
  const replace = async (place: number, release: 'this' | 'next') => {
    await replicators[place]!.stop();
    replicators[place] = await startMember(cluster, roots[release], place);
    await load.goesOn();
  };
  const overlap = async (place: number) => {
    replicators[place] = await startMember(cluster, roots.next, place, replicators[place]);
    await load.goesOn();
  };
  const upgradeGateway = async (place: 0 | 1) => {
    await load.drain(gateways[place]);
    await gateways[place].stop();
    load.add((gateways[place] = await readyGateway(cluster, roots.next)));
    await load.goesOn();
  };
  await load.goesOn();

  await replace(0, 'next');
  expect(await cluster.everywhere('select later from pgquorum.node')).toEqual(
    nodes.map(() => [{ later: null }]),
  );
  await upgradeGateway(0);
  await untilProcesses(gateways[1], [0, 0, 0, 1, 1]);
  await expectCommandHeldBack(cluster, gateways[0], replicators);
  for (const { client } of gateways)
    await expect(client.cluster.raiseVersion()).rejects.toMatchObject({
      code: 'upgrade_unfinished',
      detail: expect.stringContaining(`(pid ${replicators[2]!.process.pid})`),
    });
  const upgrade = { clusterVersion: thisVersion, newestVersion: nextVersion, olderProcesses: 3 };
  await eventually('the old gateway finds the cluster healthy', async () => {
    expect(await gateways[1].client.cluster.health()).toMatchObject({ status: 'healthy', upgrade });
    return true;
  });
  expect(await metricsOf(gateways[1])).toMatch(/^pgquorum_upgrade_unfinished\{.*\} 1$/m);

  await replace(0, 'this');
  for (const place of nodes.keys()) await overlap(place);
  await upgradeGateway(1);
  await untilProcesses(gateways[1], [1, 1, 1, 1, 1]);
  expect(await gateways[1].client.cluster.raiseVersion()).toMatchObject({ clusterVersion: nextVersion });
  await gateways[0].client.cluster.resumeVoters();
  await load.goesOn();
  await load[Symbol.asyncDispose]();
  expect(load.failures).toEqual([]);

  await eventually('all nodes have the command and every acknowledged row', async () => {
    const found = await cluster.everywhere(`select array(select id from docs order by id collate "C") as ids,
        (select value from pgquorum.topology_setting where name = 'calls') as calls`);
    expect(found).toEqual(nodes.map(() => [{ ids: load.written.toSorted(), calls: 1 }]));
    return true;
  });
  const metrics = await metricsOf(gateways[0]);
  expect(metrics).toMatch(new RegExp(`^pgquorum_cluster_version\\{.*\\} ${nextVersion}$`, 'm'));
  expect(metrics).toMatch(/^pgquorum_upgrade_unfinished\{.*\} 0$/m);
  expect(metrics).toContain(`pgquorum_build_info{release="${nextRelease}",version="${nextVersion}"`);
  process.stderr.write(`requests during the upgrade: ${JSON.stringify(Object.fromEntries(load.done))}\n`);
});

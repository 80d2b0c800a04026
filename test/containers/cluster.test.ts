/** Runs everything in docker-compose.yml: the project's own image, three nodes, and Kafka between them. */
import { setTimeout as delay } from 'node:timers/promises';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { run } from '#embedded/process.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { ComposeCluster, containersSkipped } from './compose-cluster.ts';

const skipped = await containersSkipped();
if (skipped !== undefined) process.stderr.write(`skipped: the cluster in containers (${skipped})\n`);

const servers = ['n1', 'n2', 'n3'];
/** Long enough to notice a broken connection and to resume a stream. */
const agreeMsMax = 300_000;

(skipped === undefined ? describe : describe.skip)('the services of docker-compose.yml', () => {
  let cluster: ComposeCluster;

  beforeAll(async () => {
    cluster = await ComposeCluster.start();
    await call('PUT', '/v1/collections/items', { dimension: 3 });
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  async function call(method: string, path: string, body?: unknown): Promise<unknown> {
    const headers = { authorization: `Bearer ${cluster.apiKey}`, 'content-type': 'application/json' };
    const answer = await fetch(`${cluster.url}${path}`, {
      method,
      headers,
      ...(body === undefined ? {} : { body: JSON.stringify(body) }),
    });
    const text = await answer.text();
    if (!answer.ok) throw new Error(`${method} ${path}: ${answer.status} ${text}\n${cluster.logs()}`);
    return JSON.parse(text);
  }

  const write = (id: string, embedding: number[]) =>
    call('POST', '/v1/collections/items/vectors?consistency=one', {
      vectors: [{ id, embedding, metadata: { id } }],
    });

  const nodeStatus = async (name: string) => {
    const { items } = (await call('GET', '/v1/cluster/nodes')) as { items: { id: string; status: string }[] };
    return items.find(({ id }) => id === name)?.status;
  };

  const lagMs = async (from: string, to: string) => {
    const { edges } = (await call('GET', '/v1/replication/lag')) as {
      edges: { from: string; to: string; ms: number | null }[];
    };
    return edges.find((edge) => edge.from === from && edge.to === to)?.ms;
  };

  /**
   * The data that clients see, and the data that decides later conflicts. `applied` is left out, because it differs
   * between nodes.
   */
  const contents = (server: string) =>
    cluster.sql<{ id: string }>(
      server,
      `
      select v.id, v.epoch, v.hlc, v.origin, v.counter, v.clock, coalesce(v.seen, v.clock) as seen,
      v.deleted, i.embedding::text, i.metadata
        from pgquorum.version_items v left join public.items i using (id) order by v.id`,
    );

  async function agree(ids: readonly string[]): Promise<void> {
    await soon(async () => {
      const [first = [], ...others] = await Promise.all(servers.map(contents));
      expect(first.map(({ id }) => id)).toEqual(expect.arrayContaining([...ids]));
      for (const other of others) expect(other).toEqual(first);
    });
  }

  /**
   * Waits until the condition holds. After the time limit, fails with the condition's error and the last log lines of
   * every service.
   */
  async function soon(condition: () => Promise<void>): Promise<void> {
    const deadline = Date.now() + agreeMsMax;
    // Each check starts programs in containers, which takes processor time from the services.
    for (let pauseMs = 200; ; pauseMs = Math.min(2 * pauseMs, 1500)) {
      try {
        return await condition();
      } catch (cause) {
        if (Date.now() > deadline)
          throw new Error(`${(cause as Error).message}\n${cluster.logs()}`, { cause });
      }
      await delay(pauseMs);
    }
  }

  test('answer nobody without a key', async () => {
    const path = `${cluster.url}/v1/cluster/nodes`;
    expect((await fetch(path)).status).toBe(401);
    expect((await fetch(`${cluster.url}/healthz`)).status).toBe(200);
  });

  test('carry a write at the gateway to all nodes', async () => {
    await write('by-gateway', [1, 2, 3]);
    await agree(['by-gateway']);
  });

  test('answer a command that runs in their image', async () => {
    const { stdout } = await cluster.runCommand('status', '--json');
    expect(stdout).toContain('"totalNodes":3');
  });

  /**
   * Runs the image without an init process. Sends `docker stop` when the log contains `sign`, and returns the exit
   * code.
   */
  async function stopAsFirstProcess(args: readonly string[], sign: string): Promise<string> {
    const started = await run('docker', ['run', '--detach', '--stop-timeout=120', cluster.image, ...args]);
    const id = started.stdout.trim();
    try {
      await eventually(
        `the log has "${sign}"`,
        async () => {
          const { stdout, stderr } = await run('docker', ['logs', id]);
          return (stdout + stderr).includes(sign);
        },
        { ...longWait, everyMs: 500 },
      );
      await run('docker', ['stop', id]);
      return (await run('docker', ['wait', id])).stdout.trim();
    } finally {
      await run('docker', ['rm', '--force', '--volumes', id]);
    }
  }

  test('have an image that runs a whole cluster as its first process, and stops it in order', async () => {
    expect(await stopAsFirstProcess(['up'], 'pgquorum ready')).toBe('0');
  });

  test('make a backup with the pg_dump of their image', async () => {
    const { job } = (await call('POST', '/v1/backups', {})) as { job: { id: string } };
    await soon(async () =>
      expect(await call('GET', `/v1/jobs/${job.id}`)).toMatchObject({
        state: 'done',
        result: { collections: [{ name: 'items', rows: 1 }] },
      }),
    );
  });

  test.each(servers)('carry a write by SQL on %s to the other nodes', async (server) => {
    const id = `by-sql-on-${server}`;
    await cluster.execute(
      server,
      `insert into public.items (id, embedding, metadata) values ('${id}', '[4,5,6]', '{}')`,
    );
    await agree([id]);
  });

  test('write on while a node is cut off, and agree once it is back', async () => {
    await cluster.execute(
      'n1',
      `insert into public.items (id, embedding, metadata) values ('contended', '[0,0,1]', '{}')`,
    );
    await agree(['contended']);
    await cluster.cut('n3');
    const ids: string[] = [];
    const writeOn = async () => {
      const id = `during-cut-${ids.push(`during-cut-${ids.length}`) - 1}`;
      expect(await write(id, [1, 1, 1])).toMatchObject({
        results: [{ id, coordinator: expect.stringMatching(/^n[12]$/) }],
      });
    };
    // The interruption must be long enough to be more than a short delay. It must be reported correctly: a node that is
    // down and a lag that grows.
    await soon(async () => {
      await writeOn();
      expect(await nodeStatus('n3')).toBe('down');
      expect(await cluster.isHealthy('replicator-n3')).toBe(false);
      expect(await lagMs('n3', 'n1')).toBeGreaterThan(8_000);
    });
    for (let more = 0; more < 20; more++) await writeOn();
    await cluster.execute(
      'n3',
      `insert into public.items (id, embedding, metadata) values ('on-the-island', '[7,8,9]', '{}')`,
    );
    await cluster.execute('n1', `update public.items set embedding = '[1,0,0]' where id = 'contended'`);
    await cluster.execute('n3', `update public.items set embedding = '[0,1,0]' where id = 'contended'`);
    await soon(async () => {
      const seen = await cluster.sql('n2', `select embedding::text from public.items where id = 'contended'`);
      expect(seen).toEqual([{ embedding: '[1,0,0]' }]);
    });
    expect(await cluster.sql('n3', `select id from public.items where id like 'during-cut-%'`)).toEqual([]);
    await cluster.rejoin('n3');
    await agree([...ids, 'on-the-island', 'contended']);
    await soon(async () => {
      expect(await nodeStatus('n3')).toBe('alive');
      for (const name of ['gateway', ...cluster.names('replicator-')])
        expect({ name, healthy: await cluster.isHealthy(name) }).toEqual({ name, healthy: true });
    });
    const conflicts = await Promise.all(
      servers.map((server) =>
        cluster.sql(
          server,
          `select id, key, loser_origin, loser_counter from pgquorum.conflict where key = 'contended'`,
        ),
      ),
    );
    expect(conflicts[0]).toHaveLength(1);
    expect(conflicts[1]).toEqual(conflicts[0]);
    expect(conflicts[2]).toEqual(conflicts[0]);
  });

  test('stop in order when they are asked to, and go on where they were', async () => {
    const names = ['gateway', ...cluster.names('replicator-')];
    expect(await Promise.all(names.map((name) => cluster.stop(name)))).toEqual(names.map(() => 0));
    await cluster.execute('n2', `delete from public.items where id = 'by-gateway'`);
    await Promise.all(cluster.names('replicator-').map((name) => cluster.startAgain(name)));
    await agree(['by-gateway']);
    for (const server of servers)
      expect(await cluster.sql(server, `select id from public.items where id = 'by-gateway'`)).toEqual([]);
  });
});

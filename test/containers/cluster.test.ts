/** Runs docker-compose.yml as docs/start/installing.md describes it, without a variable for any secret. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import pg from 'pg';
import { parse } from 'yaml';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { Sink } from '../harness/checkers/sink.ts';
import { Following } from '../kafka/following.ts';
import { ComposeCluster, containersSkipped } from './compose-cluster.ts';
import type { Variables } from './compose-program.ts';

const skipped = await containersSkipped();
if (skipped !== undefined) process.stderr.write(`skipped: the cluster in containers (${skipped})\n`);

const servers = ['n1', 'n2', 'n3', 'n4'];
const applications = ['gateway', ...servers.map((name) => `replicator-${name}`)];
/** Long enough to notice a broken connection and to resume a stream. */
const agreeMsMax = 300_000;

(skipped === undefined ? describe : describe.skip)('the services of docker-compose.yml', () => {
  let cluster: ComposeCluster;
  let secrets: Variables;
  let url: string;

  beforeAll(async () => {
    // With APP_IMAGE, that image is tested and none is built.
    cluster = await ComposeCluster.prepare(process.env['APP_IMAGE']);
    await cluster.up();
    secrets = await cluster.secrets();
    url = secrets['PGQUORUM_URL']!;
    // All nodes hold this collection in full, so that they can be compared.
    await soon(() => call('PUT', '/v1/collections/items', { dimension: 3, replicationFactor: 4 }));
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  async function call(method: string, path: string, body?: unknown): Promise<unknown> {
    const headers = {
      authorization: `Bearer ${secrets['PGQUORUM_API_KEY']}`,
      'content-type': 'application/json',
    };
    const answer = await fetch(`${url}${path}`, {
      method,
      headers,
      ...(body === undefined ? {} : { body: JSON.stringify(body) }),
    });
    const text = await answer.text();
    if (!answer.ok) throw new Error(`${method} ${path}: ${answer.status} ${text}`);
    return text === '' ? null : JSON.parse(text);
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
  async function soon<T>(condition: () => Promise<T>): Promise<T> {
    const deadline = Date.now() + agreeMsMax;
    // Each check starts programs in containers, which takes processor time from the services.
    for (let pauseMs = 200; ; pauseMs = Math.min(2 * pauseMs, 1500)) {
      try {
        return await condition();
      } catch (cause) {
        if (Date.now() > deadline)
          throw new Error(`${(cause as Error).message}\n${await cluster.logs()}`, { cause });
      }
      await delay(pauseMs);
    }
  }

  test('answer nobody without a key', async () => {
    const path = `${url}/v1/cluster/nodes`;
    expect((await fetch(path)).status).toBe(401);
    expect((await fetch(`${url}/healthz`)).status).toBe(200);
  });

  test('serve the console', async () => {
    expect(await (await fetch(url)).text()).toContain('<title>pgquorum</title>');
  });

  test('generate secrets that differ, and write none of them to a log', async () => {
    const generated = [
      new URL(secrets['DATABASE_URL']!).password,
      ...['PGQUORUM_API_KEY', 'POSTGRES_PASSWORD', 'GRAFANA_PASSWORD'].map((name) => secrets[name]!),
    ];
    expect([...new Set(generated)]).toEqual(generated.map(() => expect.stringMatching(/^[\da-f]{48}$/)));
    const logs = await cluster.compose('logs');
    expect(generated.filter((secret) => logs.includes(secret))).toEqual([]);
    const superuser = `postgres://postgres:${secrets['POSTGRES_PASSWORD']}@n1/postgres`;
    expect(await cluster.exec('n2', 'psql', '-At', '-c', 'select current_user', superuser)).toBe('postgres');
  });

  test('have a role that owns its database, may replicate and is no superuser', async () => {
    const facts = `select rolsuper or rolcreaterole or rolcreatedb as "isMighty", rolreplication,
        (select pg_get_userbyid(datdba) from pg_database where datname = current_database()) as owner
      from pg_roles where rolname = current_user`;
    expect(await cluster.sql('n1', facts)).toEqual([
      { isMighty: false, rolreplication: true, owner: 'pgquorum' },
    ]);
  });

  test('shard a new collection, spread its writes, and publish them to a consumer on this machine', async () => {
    await soon(() => call('PUT', '/v1/collections/docs', { dimension: 3 }));
    const vectors = Array.from({ length: 60 }, (_, at) => ({ id: `d${at}`, embedding: [1, at, 0] }));
    await soon(async () => {
      const { results } = (await call('POST', '/v1/collections/docs/vectors', { vectors })) as {
        results: { coordinator: string }[];
      };
      expect(new Set(results.map(({ coordinator }) => coordinator)).size).toBeGreaterThan(1);
    });
    await soon(async () => {
      const held = await Promise.all(servers.map((server) => cluster.sql(server, 'select id from docs')));
      expect(held.flat()).toHaveLength(3 * vectors.length);
      for (const rows of held) expect(rows.length).toBeLessThan(vectors.length);
    });
    await using consumer = new Following(
      { brokers: [cluster.broker], cluster: 'default' },
      { collections: ['docs'] },
    );
    await soon(async () => expect(new Set(consumer.keys)).toEqual(new Set(vectors.map(({ id }) => id))));
    await soon(() => call('PUT', '/v1/table-topics/docs', {}));
    await using sink = await Sink.start([cluster.broker], 'pgquorum.default.table.docs');
    await soon(async () => expect(sink.rows.size).toBe(vectors.length));
    await soon(() => call('DELETE', '/v1/table-topics/docs'));
  });

  /** Connects from this machine, as an application does. */
  async function throughSqlPort(statement: string): Promise<unknown[]> {
    const client = new pg.Client(secrets['DATABASE_URL']);
    // The query fails too, and reports the error.
    client.on('error', () => undefined);
    await client.connect();
    try {
      return (await client.query(statement)).rows;
    } finally {
      await client.end();
    }
  }

  test('replicate a table that is created through the SQL port', async () => {
    // A starved machine may move the writer, which ends the session.
    await soon(() => throughSqlPort('create table if not exists notes (id int primary key, body text)'));
    await soon(() => throughSqlPort(`insert into notes values (1, 'hello') on conflict do nothing`));
    await soon(async () => {
      for (const server of servers)
        expect(await cluster.sql(server, 'table notes')).toEqual([{ id: 1, body: 'hello' }]);
    });
  });

  test('give metrics to the targets and the key of Prometheus, and nothing else to that key', async () => {
    const { scrape_configs: jobs } = parse(
      readFileSync(join(projectRoot, 'docker/prometheus.yml'), 'utf8'),
    ) as { scrape_configs: { static_configs: [{ targets: string[] }] }[] };
    const targets = jobs.flatMap((job) => job.static_configs[0].targets);
    expect(targets.map((target) => target.split(':')[0])).toEqual(applications);
    const read = ['run', '--rm', '--entrypoint=cat', 'secrets', '/secrets/monitoring/metrics-key'];
    const key = await cluster.compose(...read);
    // From the container of a node, because a process could listen only on its own loopback.
    const scrape = `exec 3<>"/dev/tcp/\${1/://}"
      printf 'GET /metrics HTTP/1.0\\r\\nauthorization: Bearer %s\\r\\n\\r\\n' "$2" >&3; cat <&3`;
    for (const target of targets)
      await soon(async () =>
        expect(await cluster.exec('n1', 'bash', '-c', scrape, 'scrape', target, key)).toMatch(
          /^pgquorum_health\{/m,
        ),
      );
    const row = await fetch(`${url}/v1/collections/docs/vectors/d1`, { headers: { 'x-api-key': key } });
    expect(row.status).toBe(403);
  });

  test('carry a write at the gateway to all nodes', async () => {
    await write('by-gateway', [1, 2, 3]);
    await agree(['by-gateway']);
  });

  test('answer a command that runs in their image', async () => {
    await soon(async () =>
      expect(await cluster.exec('gateway', 'pgquorum', 'status', '--json')).toContain('"totalNodes":4'),
    );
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
        result: {
          collections: expect.arrayContaining([expect.objectContaining({ name: 'docs', rows: 60 })]),
        },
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
        results: [{ id, coordinator: expect.stringMatching(/^n[124]$/) }],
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
      for (const name of applications)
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
    for (const other of conflicts) expect(other).toEqual(conflicts[0]);
  });

  test('stop in order, and keep their data, secrets and choices through down and up', async () => {
    await soon(() => cluster.exec('gateway', 'pgquorum', 'schema-changes', 'off', '--yes'));
    await cluster.compose('stop', ...applications);
    for (const name of applications)
      expect([name, await cluster.inspect(name, '.State.ExitCode')]).toEqual([name, '0']);
    await cluster.execute('n2', `delete from public.items where id = 'by-gateway'`);
    await cluster.compose('down');
    // The nodes have their password already, so this one must not lock pgquorum out.
    await cluster.with({ ROLE_PASSWORD: 'late', PGQUORUM_API_KEYS: 'further' }).up();
    expect(await cluster.compose('logs', 'secrets')).toContain('ROLE_PASSWORD is ignored');
    expect(await cluster.secrets()).toEqual(secrets);
    const further = await fetch(`${url}/v1/cluster/nodes`, { headers: { 'x-api-key': 'further' } });
    expect(further.status).toBe(200);
    await agree(['by-gateway']);
    for (const server of servers)
      expect(await cluster.sql(server, `select id from public.items where id = 'by-gateway'`)).toEqual([]);
    expect(await soon(() => throughSqlPort('select body from notes'))).toEqual([{ body: 'hello' }]);
    expect(await soon(() => cluster.exec('gateway', 'pgquorum', 'schema-changes'))).toContain(
      'Schema changes are not replicated',
    );
  });

  test('take the first secrets from variables, if these are set', async () => {
    await using other = await ComposeCluster.prepare(cluster.image);
    const own = { PGQUORUM_API_KEY: 'key', POSTGRES_PASSWORD: 'super', GRAFANA_PASSWORD: 'graphs' };
    await other.with({ ...own, ROLE_PASSWORD: 'a@b' }).compose('run', '--rm', 'secrets');
    expect(await other.secrets()).toMatchObject({ ...own, DATABASE_URL: expect.stringContaining(':a%40b@') });
  });
});

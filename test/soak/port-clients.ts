/** Clients that keep writing through the SQL port, and remember which writes were acknowledged. */
import { spawn } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import type pg from 'pg';
import { freePorts } from '#local-cluster/ports.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { giteaCommand, installed } from './applications.ts';
import { placeOf, shell } from './regions.ts';

export interface Client extends AsyncDisposable {
  readonly name: string;
  /** A query that returns the label of each stored write. */
  readonly labels: string;
  readonly acknowledged: readonly { readonly label: string; readonly atMs: number }[];
}

type Subject = Pick<Client, 'name' | 'labels'>;

const log = (cluster: Cluster, name: string, text: unknown): void =>
  appendFileSync(join(cluster.folder, `${name}.log`), `${new Date().toISOString()} ${String(text).trim()}\n`);

/** Repeats a write. A failed one is logged, and may have been committed or not. */
function repeating(cluster: Cluster, subject: Subject, write: (label: string) => Promise<unknown>): Client {
  const acknowledged: Client['acknowledged'][number][] = [];
  const stop = new AbortController();
  const loop = async (): Promise<void> => {
    for (let label = randomUUID(); !stop.signal.aborted; label = await sleep(20, randomUUID()))
      await write(label).then(
        () => acknowledged.push({ label, atMs: performance.now() }),
        (cause: unknown) => log(cluster, subject.name, cause),
      );
  };
  const running = loop();
  const end = (): Promise<void> => {
    stop.abort();
    return running;
  };
  return cluster.use({ ...subject, acknowledged, [Symbol.asyncDispose]: end });
}

/** Starts a program of the application. Nothing restarts it, so it must survive each failover. */
function startProgram(cluster: Cluster, { name, url, command }: Record<'name' | 'url' | 'command', string>) {
  const { cwd, env } = placeOf(cluster, 0, url);
  const child = spawn('sh', ['-ec', command], { cwd, env: { ...process.env, ...env } });
  const ended = new Promise((resolve) => child.once('exit', resolve));
  for (const output of [child.stdout, child.stderr]) output.on('data', (text) => log(cluster, name, text));
  const end = async (): Promise<void> => {
    child.kill('SIGKILL');
    await ended;
  };
  return cluster.use({ lines: createInterface(child.stdout), [Symbol.asyncDispose]: end });
}

export const plainTableSql = `create table plain (id text primary key, label text);
   insert into plain select generate_series(1, 1000);
   create index on plain (label) where label is not null;
   analyze plain`;

/** Each commit also updates one row, so that two writers at once would leave a conflict. */
export function plainClient(cluster: Cluster, url: string): Client {
  const sql = `with last as (update plain set label = 'after ' || $1 where id = '1') insert into plain values ($1, $1)`;
  const subject = { name: 'a plain client', labels: 'select label from plain where label is not null' };
  let session: pg.Client | undefined;
  return repeating(cluster, subject, async (label) => {
    try {
      session ??= await cluster.session(url);
      await session.query(sql, [label]);
    } catch (cause) {
      await session?.end();
      session = undefined;
      throw cause;
    }
  });
}

/** Creates Gitea's tables on the first node. Returns a function that starts its server, and two of its users. */
export async function prepareGitea(cluster: Cluster): Promise<(url: string) => Promise<Client[]>> {
  const gitea = await giteaCommand();
  await shell(cluster, 0, `${gitea} migrate`);
  const user = '--username ada --email ada@example.com --random-password --must-change-password=false';
  const { stdout } = await shell(cluster, 0, `${gitea} admin user create ${user} --access-token`);
  const headers = {
    authorization: `token ${/\b[\da-f]{40}\b/.exec(stdout)![0]}`,
    'content-type': 'application/json',
  };
  return async (url) => {
    const [port] = await freePorts(1);
    const api = `http://127.0.0.1:${port}/api/v1`;
    const post = async (path: string, body: object): Promise<void> => {
      const answer = await fetch(`${api}/${path}`, { method: 'POST', headers, body: JSON.stringify(body) });
      const text = await answer.text();
      if (answer.status !== 201) throw new Error(`${path}: ${answer.status} ${text}`);
    };
    startProgram(cluster, { name: 'Gitea', url, command: `${gitea} web --port ${port}` });
    await eventually('Gitea answers', async () => (await fetch(`${api}/version`)).ok);
    await post('user/repos', { name: 'notes' });
    return [
      repeating(cluster, { name: 'labels of Gitea', labels: 'select name from label' }, (name) =>
        post('repos/ada/notes/labels', { name, color: '#336791' }),
      ),
      // Gitea numbers these with a counter in a row, under a unique index.
      repeating(cluster, { name: 'issues of Gitea', labels: 'select name from issue' }, (title) =>
        post('repos/ada/notes/issues', { title }),
      ),
    ];
  };
}

/** Creates a queue on the first node. Returns a function that starts its sender and its workers. */
export async function prepareQueue(cluster: Cluster) {
  const folder = await installed('pg-boss-12.40.0', 'npm install --prefix . --no-audit pg-boss@12.40.0');
  const program = `exec ${process.execPath} ${import.meta.dirname}/pg-boss.mjs ${folder}`;
  await shell(cluster, 0, `${program} create`);
  return (url: string): Record<'sender' | 'workers', Client> => {
    const start = (role: string, subject: Subject): Client => {
      const acknowledged: Client['acknowledged'][number][] = [];
      const running = startProgram(cluster, { name: subject.name, url, command: `${program} ${role}` });
      running.lines.on('line', (label) => acknowledged.push({ label, atMs: performance.now() }));
      return { ...running, ...subject, acknowledged };
    };
    const attempts = `select id || ' ' || generate_series(0, retry_count) from pgboss.job where state > 'created'`;
    return {
      sender: start('send', { name: 'the sender of pg-boss', labels: 'select id::text from pgboss.job' }),
      workers: start('work', { name: 'the workers of pg-boss', labels: attempts }),
    };
  };
}

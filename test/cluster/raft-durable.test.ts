/** The Raft node that the package exports, with its log in plain databases. */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { expect, test } from '@jest/globals';
import { migrate } from '#core/postgres/migrate.pg.ts';
import { serverUrl, withClient } from '#local-cluster/database.pg.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PostgresRaftStorage } from '../../apps/library/src/raft-storage.pg.ts';

interface Acknowledged {
  readonly word: string;
  readonly place: number;
}

function startProgram(options: { id: number; url: string; ports: readonly number[]; run: number }) {
  const file = join(import.meta.dirname, 'raft-program.mjs');
  const child = spawn(process.execPath, [file, JSON.stringify(options)], {
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  const closed = once(child, 'close');
  const printed = { found: [] as string[], acknowledged: [] as Acknowledged[] };
  createInterface({ input: child.stdout }).on('line', (text) => {
    const line = JSON.parse(text) as Acknowledged | { found: string[] };
    if ('found' in line) printed.found = line.found;
    else printed.acknowledged.push(line);
  });
  const kill = async (): Promise<void> => {
    child.kill('SIGKILL');
    await closed;
  };
  return { printed, kill, [Symbol.asyncDispose]: kill };
}

/** Creates databases without any extension, for a role without any right but to own them. */
async function plainDatabases({ superUrl, port }: TestServer, names: readonly string[]): Promise<string[]> {
  await withClient(superUrl, async (client) => {
    await client.query(`create role plain login password 'plain'`);
    for (const name of names) await client.query(`create database ${name} owner plain template template0`);
  });
  return names.map((database) => serverUrl({ role: 'plain', password: 'plain', port, database }));
}

test('a state machine keeps each acknowledged command when its processes and Postgres are all killed', async () => {
  await using servers = await startServers({ count: 1 });
  const server = servers.nodes[0]!;
  const urls = await plainDatabases(server, ['first', 'second', 'third']);
  const ports = await freePorts(3);
  const acknowledged: Acknowledged[] = [];
  for (const run of [1, 2, 3]) {
    await using stack = new AsyncDisposableStack();
    const programs = urls.map((url, at) => stack.use(startProgram({ id: at + 1, url, ports, run })));
    await eventually('each program has added words', () =>
      programs.every(({ printed }) => printed.acknowledged.length >= 20),
    );
    await Promise.all(programs.map(({ kill }) => kill()));
    if (run === 2) {
      await server.kill9();
      await server.start();
    }
    for (const { printed } of programs) {
      expect(acknowledged.filter(({ word, place }) => printed.found[place] !== word)).toEqual([]);
      expect(new Set(printed.found).size).toBe(printed.found.length);
    }
    acknowledged.push(...programs.flatMap(({ printed }) => printed.acknowledged));
  }
  // The first words were only in snapshots.
  for (const url of urls)
    expect(await query({ url }, 'select from pgquorum.raft where base_index > 25')).toHaveLength(1);
});

test('a database that another Raft node or a cluster uses is refused, and keeps its log', async () => {
  await using bare = await freshNodes({ count: 1, bare: true });
  await using ofCluster = await freshNodes({ count: 1 });
  const { url } = bare.nodes[0]!;
  const own = new PostgresRaftStorage({ url, id: 1 });
  try {
    expect(await own.open()).toBeUndefined();
    await own.write({ hardState: { term: 3, vote: 1, commit: 0 } });
    await expect(new PostgresRaftStorage({ url, id: 2 }).open()).rejects.toMatchObject({
      code: 'settings_invalid',
      detail: expect.stringContaining('belongs to Raft node 1'),
    });
    await expect(withClient(url, migrate)).rejects.toMatchObject({ code: 'migration_changed' });
    await own.write({});
    expect(await query({ url }, 'select member, term::int from pgquorum.raft')).toEqual([
      { member: 1, term: 3 },
    ]);
  } finally {
    await own.close();
  }
  await expect(new PostgresRaftStorage({ url: ofCluster.nodes[0]!.url, id: 1 }).open()).rejects.toMatchObject(
    {
      code: 'settings_invalid',
      detail: expect.stringContaining('belongs to a pgquorum cluster'),
    },
  );
});

/** What must hold of the cluster after a run, when nobody writes any more. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import { restore } from '#core/backup/restore/restore.pg.ts';
import { openTarget } from '#core/backup/targets/open.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { foundTestCluster } from '#testing/cluster.pg.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { objectsOf } from '../attach/schema-dump.ts';
import { convergedServers } from '../guarantees/convergence/compare.ts';
import { difference } from '../guarantees/convergence/states.ts';
import { placedExactly } from '../shards/placed.ts';
import { shards, type Scene } from './scene.ts';

/** The rows of a table that any of the nodes has. */
async function rowsOf(nodes: readonly TestNode[], table: string): Promise<string[]> {
  const sql = `select to_jsonb(t)::text as line from public.${table} t`;
  const found = await Promise.all(nodes.map((node) => query<{ line: string }>(node, sql)));
  return [...new Set(found.flat().map(({ line }) => line))];
}

const leftSql = `select 'prepared ' || gid as what from pg_prepared_xacts
  union all select 'parked change of ' || collection from pgquorum.parked
  union all select 'dead letter of ' || collection from pgquorum.dead_letter
  union all select 'closed to writes' from pgquorum.quiet limit 10`;

export async function expectEqualNodes(
  { servers, collections }: Scene,
  tables: readonly string[],
): Promise<void> {
  for (const [name, isInParts] of collections)
    await (isInParts ? placedExactly(servers, name, { shards }) : convergedServers(servers, name));
  const areEqual = async (): Promise<boolean> => {
    for (const table of tables) {
      const [first, ...others] = await Promise.all(servers.map((server) => rowsOf([server], table)));
      expect([table, others.map((rows) => difference(first!, rows))]).toEqual([table, others.map(() => [])]);
    }
    for (const server of servers)
      expect([server.name, await query(server, leftSql)]).toEqual([server.name, []]);
    return true;
  };
  await eventually('the tables of the application are equal, and nothing is left', areEqual, {
    everyMs: 2000,
  });
  const [first, ...others] = await Promise.all(servers.map(({ superUrl }) => objectsOf(superUrl)));
  for (const dump of others) expect(dump).toBe(first);
}

/** Restores the last backup and its archive into a new cluster. It must have exactly the rows of the nodes. */
export async function expectRestorable(scene: Scene, tables: readonly string[]): Promise<void> {
  const to = new Date().toISOString();
  await using fresh = await foundTestCluster({ count: 1 });
  const { backup, warnings } = await restore(
    { to },
    {
      target: await openTarget({ backupTarget: scene.backups }),
      nodes: fresh.nodes,
      logger: createLogger({ app: 'test', level: 'silent' }),
      signal: AbortSignal.timeout(600_000),
    },
  );
  let count = 0;
  for (const table of [...scene.collections.keys(), ...tables]) {
    const live = await rowsOf(scene.servers, table);
    expect([table, difference(live, await rowsOf(fresh.servers, table))]).toEqual([table, []]);
    count += live.length;
  }
  scene.journal.say(
    `restored ${count} rows from ${backup} and its archive; warnings: ${JSON.stringify(warnings)}`,
  );
}

/** Stops our processes in order. Their logs must have no crash, and no error that only a mistake of ours causes. */
export async function expectOrderlyEnd({ servers, brokers, programs, folder }: Scene): Promise<void> {
  const matching = (file: string, pattern: RegExp): string[] =>
    readFileSync(file, 'utf8')
      .split('\n')
      .filter((line) => pattern.test(line))
      .slice(0, 3)
      .map((line) => `${file}: ${line.slice(0, 600)}`);
  const codes = await Promise.all(programs.map((program) => program.end('SIGTERM')));
  const mistake =
    /^(?!\{"level":).|"type":"(Type|Range|Reference)Error"|"msg":"request failed"|^\{"level":60/;
  expect({
    codes,
    running: [...servers, ...brokers].map(({ isRunning }) => isRunning),
    logged: [
      ...programs.flatMap(({ name }) => matching(join(folder, `${name}.log`), mistake)),
      ...servers.flatMap(({ logFile }) => matching(logFile, /PANIC|terminated by signal (?!9\b)/)),
    ],
  }).toEqual({ codes: codes.map(() => 0), running: [...servers, ...brokers].map(() => true), logged: [] });
}

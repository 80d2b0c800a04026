/** A cluster of three nodes whose schema `public` is replicated, and an application that owns that schema. */
import { expect } from '@jest/globals';
import pg from 'pg';
import { whileQuiet } from '#core/schema/changes/quiet.pg.ts';
import { schemaChangeScript } from '#core/schema/changes/script.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { dumpSchemas } from '../attach/schema-dump.ts';
import { Scene, type SceneOptions } from '../membership/scene.ts';

export const migrationRole = 'shop';

/** What the administrator does once in each database. */
export async function prepareForMigrations({ url, superUrl }: TestNode): Promise<void> {
  await query(
    { url: superUrl },
    `do $$ begin create role ${migrationRole} login password '${migrationRole}';
      exception when duplicate_object then null; end $$;
    grant usage, create on schema public to ${migrationRole}`,
  );
  await query({ url: superUrl }, schemaChangeScript({ ownRole: new URL(url).username, migrationRole }));
}

/** Returns a query for the number of rows of each table, and their hash. */
const rowsSql = `select string_agg(format(
    'select %L as name, count(*), md5(string_agg(t::text, %L order by t::text)) from %s t',
    r.relname, '', r.oid::regclass), ' union all ') || ' order by 1' as sql
  from pg_class r where r.relnamespace = 'public'::regnamespace and r.relkind = 'r'`;

/** Each node draws other numbers from a sequence. */
const withoutSteps = (dump: string): string => dump.replaceAll(/^\s+(START WITH|INCREMENT BY) \d+\n/gm, '');

export class Application implements AsyncDisposable {
  readonly scene: Scene;
  nodes = [0, 1, 2];

  private constructor(scene: Scene) {
    this.scene = scene;
  }

  static async start(options: Pick<SceneOptions, 'log'> & Partial<SceneOptions>): Promise<Application> {
    const env = { PGQUORUM_PG_BIN: (await testInstallation(18)).folder!, ...options.env };
    const scene = await Scene.start({ databases: 3, members: 3, originPrivileges: true, ...options, env });
    for (const replicator of scene.replicators) replicator.start();
    for (const node of scene.fresh.nodes) await prepareForMigrations(node);
    await scene.call('POST', '/v1/schema-changes', { schemas: ['public'], node: scene.fresh.nodes[0]!.name });
    return new Application(scene);
  }

  /** The address with which the application connects to a node. Node 0 is the schema node. */
  url(node: number): string {
    const url = new URL(this.scene.fresh.nodes[node]!.url);
    url.username = url.password = migrationRole;
    return url.href;
  }

  run<R extends object>(node: number, sql: string): Promise<R[]> {
    return query<R>({ url: this.url(node) }, sql);
  }

  /** A session for a test that keeps a transaction open. */
  async session(url: string, name = 'a test'): Promise<pg.Client & AsyncDisposable> {
    const client = new pg.Client({ connectionString: url, application_name: name });
    await client.connect();
    return Object.assign(client, { [Symbol.asyncDispose]: () => client.end() });
  }

  /** Runs one statement on each node, and commits when all have run. So none has seen another. */
  async atOnce(...statements: string[]): Promise<void> {
    await using stack = new AsyncDisposableStack();
    const sessions = [];
    for (const [node, sql] of statements.entries()) {
      const session = stack.use(await this.session(this.url(node)));
      await session.query(`begin; ${sql}`);
      sessions.push(session);
    }
    for (const session of sessions) await session.query('commit');
  }

  /** Runs `work` while `pgquorum migrate` keeps the other nodes closed. */
  async quietly(work: () => Promise<unknown>, waitMs = 120_000): Promise<void> {
    const nodes = this.nodes.map((node) => ({ ...this.scene.fresh.nodes[node]!, weight: 1 }));
    const { stillClosed } = await whileQuiet(nodes, { without: [], waitMs }, work);
    expect(stillClosed).toEqual([]);
  }

  /** Waits until all nodes have the same schema changes and rows, and compares what pg_dump prints. */
  async converged(): Promise<void> {
    const { scene, nodes } = this;
    const stateOf = async (node: number) => ({
      last: await scene.query(node, 'select max(number) from pgquorum.schema_change'),
      waiting: await scene.query(
        node,
        'select collection from pgquorum.parked union select collection from pgquorum.pause',
      ),
      tables: await scene.query(node, (await scene.query<{ sql: string }>(node, rowsSql))[0]!.sql),
    });
    await eventually(
      'the nodes are equal',
      async () => {
        const states = await Promise.all(nodes.map(stateOf));
        expect(states).toEqual(nodes.map(() => ({ ...states[0], waiting: [] })));
        return true;
      },
      { everyMs: 250 },
    ).catch((cause: Error) => {
      throw new Error(
        `${(cause.cause as Error).message}\n${scene.log.replaceAll(/"stack":.*/g, '').slice(-3000)}`,
      );
    });
    const dumps = await dumpSchemas({ servers: nodes.map((node) => scene.fresh.nodes[node]!) });
    for (const dump of dumps) expect(withoutSteps(dump)).toBe(withoutSteps(dumps[0]!));
    for (const node of nodes)
      expect(await scene.query(node, 'select * from pgquorum.dead_letter')).toEqual([]);
  }

  /** Waits until health has a problem whose text matches, and returns that text. */
  problem(pattern: RegExp): Promise<string> {
    return eventually(
      `health says ${pattern}`,
      async () => {
        const text = JSON.stringify((await this.scene.gateway.send('GET', '/v1/cluster/health')).body);
        return pattern.test(text) && text;
      },
      { everyMs: 250 },
    );
  }

  async healthy(): Promise<void> {
    await eventually(
      'the cluster is healthy',
      async () => {
        const { body } = await this.scene.gateway.send('GET', '/v1/cluster/health');
        expect(body).toMatchObject({ problems: [] });
        return true;
      },
      { everyMs: 250 },
    );
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.scene[Symbol.asyncDispose]();
  }
}

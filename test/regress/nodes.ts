/**
 * The cluster that plays the suites, and the judge of its law: a statement never stops replication, never pauses a
 * table, and never leaves the nodes different in silence.
 */
import { setTimeout as delay } from 'node:timers/promises';
import type pg from 'pg';
import { edgesIndexSql, hasAppliedSql } from '#core/replication/apply/reached.ts';
import { whileQuiesced } from '#core/ddl/changes/quiesce.pg.ts';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { portRole, testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Health } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { patientEnv, portUrl } from '../harness/sql-port.ts';
import { objectsSql, tablesSql, type Described, type Table } from './catalog.ts';
import { createOwnerSql, serverSettings } from './plain.ts';
import { Psql } from './psql.ts';

export interface Breach {
  readonly kind: 'stop' | 'pause' | 'dead letter' | 'silent difference';
  readonly why: string;
}

/** These parts of a file's history may excuse a difference between the nodes. */
export interface Excuses {
  readonly warnings: string[];
  /** The `explain` statements that create something. They fire no event trigger, so health must report the object. */
  readonly explained: string[];
}

/** The cluster is of no further use. */
export class Halt extends Error {
  readonly breach: Breach;

  constructor(breach: Breach) {
    super(breach.why);
    this.breach = breach;
  }
}

/** The nodes name most troubles at once. This limit is for a hang that they do not name. */
const silenceMsMax = 300_000;
const watchEveryMs = 500;

/**
 * The tables from which health takes its problems. On a busy machine an edge may fail and recover, for example at a
 * lock. So only a schema change that keeps failing counts after seconds, and the rest after a minute.
 */
const troubleSql = `select 'stop' as kind, problem as why from pgquorum.source
    where problem is not null and problem_since < clock_timestamp() - case
      when problem ~ 'schema change \\d+' and problem !~ 'lock|timeout' then interval '3 s' else interval '60 s' end
  union all select 'pause', concat_ws(': ', collection, sqlstate, reason) from pgquorum.pause
    where since < clock_timestamp() - interval '3 s'
  union all select 'dead letter', concat_ws(': ', collection, sqlstate, message) from pgquorum.dead_letter
  union all select 'stop', 'an index is not built: ' || problem from pgquorum.index_build where problem is not null
  union all select 'stop', 'changes stay parked: ' || collection from pgquorum.parked
    where at < clock_timestamp() - interval '60 s'
  limit 1`;

const barrierSql = `with beat as (update pgquorum.heartbeat set at = clock_timestamp())
  select number, (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as lsn, ${edgesIndexSql} as index
  from pgquorum.node`;

const hasAllSql = `select from (values ($1::int, $2::bigint, $3::bigint)) b(origin, position, index)
  where ${hasAppliedSql('b')} and not exists (
    select from pgquorum.pause union all select from pgquorum.parked
    union all select from pgquorum.dead_letter union all select from pgquorum.index_build)`;

/** A session of a superuser, whom no policy keeps from rows. */
interface Observer {
  readonly name: string;
  readonly client: pg.Client;
  readonly lastOwnOid: number;
}

export class Nodes implements AsyncDisposable {
  readonly cluster: Cluster;
  readonly writer: number;
  /** The numbers that a new sequence draws on the writer. */
  sequences = { first: 1, step: 1 };
  readonly #observers: readonly Observer[];
  /** The differences that have been judged, so that each is reported once. */
  readonly #judged = new Set<string>();
  #emptySchema = '';
  #releasePermit: (() => Promise<unknown>) | undefined;

  private constructor(cluster: Cluster, writer: number, observers: readonly Observer[]) {
    this.cluster = cluster;
    this.writer = writer;
    this.#observers = observers;
  }

  static async start(): Promise<Nodes> {
    await using stack = new AsyncDisposableStack();
    const cluster = stack.use(
      await startCluster({
        servers: { settings: serverSettings },
        originPrivileges: true,
        children: 'all',
        started: 'nodes',
        // Anti-entropy would repair a difference before it is noticed.
        env: { ...patientEnv, PGQUORUM_VERIFY_ROWS_PER_S: '0' },
      }),
    );
    for (const [place, { url }] of cluster.nodes.entries()) {
      const ownRole = new URL(url).username;
      const script = schemaChangeScript({ ownRole, migrationRole: portRole });
      // The manual asks for this attribute before row-level security is forced.
      await cluster.asSuper(place, `${createOwnerSql}; alter role ${ownRole} bypassrls; ${script}`);
    }
    await Promise.all([cluster.replicator.start(), cluster.gateways[0]!.start()]);
    // The cluster chooses a writer for the first session.
    await using owner = await eventually('the port opens', () => cluster.session(portUrl(cluster)));
    const writer = await eventually('the port has a writer', async () => {
      const { writer: found } = await cluster.client().cluster.health();
      return found?.open === true && cluster.nodes.findIndex(({ name }) => name === found.node);
    });
    await eventually('schema changes are replicated', () =>
      cluster
        .client()
        .replication.replicateSchemaChanges({ schemas: ['public'], node: cluster.nodes[writer]!.name }),
    );
    await cluster.ready();
    const observers = [];
    for (const { name, superUrl } of cluster.nodes) {
      const client = await cluster.session(superUrl, { options: '-c search_path= -c pgquorum.scope=node' });
      const { rows } = await client.query<{ oid: number }>('select lo_create(0) as oid');
      await client.query('select lo_unlink($1)', [rows[0]!.oid]);
      observers.push({ name, client, lastOwnOid: rows[0]!.oid });
    }
    const nodes = new Nodes(cluster, writer, observers);
    await owner.query('create sequence probe');
    const drawn = `select nextval('probe')::int as first, (- currval('probe') + nextval('probe'))::int as step`;
    nodes.sequences = (await owner.query<Nodes['sequences']>(drawn)).rows[0]!;
    await owner.query('drop sequence probe');
    await nodes.caughtUp();
    nodes.#emptySchema = await nodes.#schemas();
    stack.move();
    return nodes;
  }

  /** Closes the other nodes until the cluster ends, as `pgquorum migrate` does. Then no statement has to ask. */
  async holdPermit(): Promise<void> {
    const held = Promise.withResolvers<void>();
    const released = Promise.withResolvers<void>();
    const options = { node: this.cluster.nodes[this.writer]!.name, without: [], waitMs: silenceMsMax };
    const work = (): Promise<void> => {
      held.resolve();
      return released.promise;
    };
    // Ending the permit fails, because the servers are gone by then. It would wait for a node that has stopped.
    const holding = whileQuiesced(this.cluster.addresses(), options, work).catch(held.reject);
    this.#releasePermit = () => {
      released.resolve();
      return holding;
    };
    await held.promise;
  }

  /** `consistency` is the level of its commits. */
  async psql(consistency: string): Promise<Psql> {
    const options = `-c pgquorum.schema_wait_ms=0 -c pgquorum.consistency=${consistency}`;
    return new Psql({ pgBin: (await testInstallation(18)).folder, url: portUrl(this.cluster), options });
  }

  async onWriter<R extends object>(sql: string, values?: unknown[]): Promise<R[]> {
    return (await this.#observers[this.writer]!.client.query<R & pg.QueryResultRow>(sql, values)).rows;
  }

  /** Waits for a statement. Throws `Halt` if replication stops meanwhile, because its commit would wait forever. */
  async watching<T extends object>(running: Promise<T>): Promise<T> {
    const deadline = performance.now() + silenceMsMax;
    for (;;) {
      const answer = await Promise.race([running, delay(watchEveryMs, undefined, { ref: false })]);
      if (answer !== undefined) return answer;
      await this.#assertRunning(deadline);
    }
  }

  async #assertRunning(deadline: number): Promise<void> {
    const [crash] = this.cluster.crashes.splice(0);
    if (crash !== undefined) throw new Halt({ kind: 'stop', why: crash });
    const [breach] = (await this.cluster.everywhere<Breach>(troubleSql)).flat();
    if (breach !== undefined) throw new Halt(breach);
    if (performance.now() < deadline) return;
    const { problems } = await this.cluster.client().cluster.health();
    throw new Halt({ kind: 'stop', why: `no progress, and health says ${JSON.stringify(problems)}` });
  }

  /** Waits until the other nodes have all that the writer has committed. Throws `Halt` if they cannot get it. */
  async caughtUp(): Promise<void> {
    const [barrier] = await this.cluster.query(this.writer, barrierSql);
    const deadline = performance.now() + silenceMsMax;
    for (const place of this.cluster.places.filter((other) => other !== this.writer))
      for (
        let polls = 1;
        (await this.cluster.query(place, hasAllSql, Object.values(barrier!))).length === 0;
        polls++
      ) {
        await delay(Math.min(5 * polls, watchEveryMs));
        if (polls > 10) await this.#assertRunning(deadline);
      }
  }

  /** Whether a transaction of the script is open. Its locks would keep a comparison waiting. */
  async isInTransaction(): Promise<boolean> {
    const sql = `select from pg_stat_activity where usename = $1 and state like 'idle in transaction%'
      union all select from pg_prepared_xacts`;
    return (await this.onWriter(sql, [portRole])).length > 0;
  }

  /**
   * Compares the schemas, and the rows of the tables that `isTouched` chooses. Returns the new differences that neither
   * health nor one of the warnings reports.
   */
  async compare({ warnings, explained }: Excuses, isTouched: (name: string) => boolean): Promise<Breach[]> {
    await this.caughtUp();
    const objects = this.#differences(await this.#objects());
    const tables = await this.#everywhere<Table>(tablesSql, 'tables');
    const isChosen = (table: Table) =>
      table.words.some(isTouched) && !this.#judged.has(`rows of ${table.name}`);
    const digests = await Promise.all(
      this.#observers.map(async ({ client }, place) => {
        const sql = tables[place]!.filter(isChosen).map(({ digestSql }) => digestSql);
        const { rows } = await client.query<Described>(sql.join(' union all '));
        return rows.map(({ name, definition }) => ({ name: `rows of ${name}`, definition }));
      }),
    );
    // Such a warning names only the kind of object, with which its name begins here.
    const localKinds = warnings.flatMap(
      (text) => /^[A-Z]+ ([A-Z ]+) is not replicated/.exec(text)?.[1] ?? [],
    );
    const silent: Described[] = [];
    for (const object of objects) {
      if (localKinds.some((kind) => object.name.toUpperCase().startsWith(kind))) continue;
      const word = object.name.split('.').at(-1)!;
      if (!mentions(explained, word) || !(await this.#isReportedAsDifferent(word))) silent.push(object);
    }
    for (const difference of this.#differences(digests)) {
      const table = tables.flat().find(({ name }) => difference.name === `rows of ${name}`)!;
      if (table.isReplicated || !(await this.#isReportedAsLocal(table, warnings))) silent.push(difference);
    }
    if (silent.length === 0) return [];
    return [
      {
        kind: 'silent difference',
        why: silent.map(({ name, definition }) => `${name}: ${definition}`).join('\n'),
      },
    ];
  }

  async #isReportedAsLocal({ words, root }: Table, warnings: readonly string[]): Promise<boolean> {
    if (words.some((word) => mentions(warnings, word))) return true;
    return this.#healthSays(
      ({ localTables = [] }) => localTables.some(({ table }) => table === root),
      15_000,
    );
  }

  #isReportedAsDifferent(name: string): Promise<boolean> {
    return this.#healthSays(
      ({ problems }) =>
        problems.some(({ code, what }) => code === 'schemas_differ' && mentions([what], name)),
      60_000,
    );
  }

  /** Health keeps its answers for some time. */
  #healthSays(holds: (health: Health) => boolean, withinMs: number): Promise<boolean> {
    const ask = async () => holds(await this.cluster.client().cluster.health());
    return eventually('health reports it', ask, { withinMs, everyMs: 500 }).catch(() => false);
  }

  /** The names whose definition is not the same on all nodes, each with what the nodes have. */
  #differences(lists: readonly (readonly Described[])[]): Described[] {
    const maps = lists.map((list) => new Map(list.map(({ name, definition }) => [name, definition])));
    return [...new Set(lists.flat().map(({ name }) => name))].flatMap((name) => {
      const found = maps.map((map) => map.get(name) ?? 'none');
      if (new Set(found).size === 1 || this.#judged.has(name)) return [];
      this.#judged.add(name);
      const nodeAt = (place: number) => (place === this.writer ? 'the writer' : this.#observers[place]!.name);
      return { name, definition: found.map((text, place) => `${nodeAt(place)} has ${text}`).join('; ') };
    });
  }

  /** A named statement is planned only once. */
  #everywhere<R extends object>(text: string, name: string): Promise<R[][]> {
    return Promise.all(
      this.#observers.map(
        async ({ client, lastOwnOid }) =>
          (await client.query<R & pg.QueryResultRow>({ name, text, values: [lastOwnOid] })).rows,
      ),
    );
  }

  #objects(): Promise<Described[][]> {
    return this.#everywhere<Described>(objectsSql, 'objects');
  }

  async #schemas(): Promise<string> {
    return JSON.stringify((await this.#objects()).map((objects) => objects.map(({ name }) => name)));
  }

  /** Drops all that a file has left. Returns false if something remains, so that the next file needs a new cluster. */
  async startOver(): Promise<boolean> {
    if (await this.isInTransaction()) return false;
    const schemas = await this.onWriter<{ name: string }>(
      `select oid::regnamespace::text as name from pg_namespace where nspname !~ '^(pg_|pgquorum|information_schema)'`,
    );
    await using psql = await this.psql('one');
    const text = `drop schema ${schemas.map(({ name }) => name).join(', ')} cascade; create schema public;
      alter role current_user reset all; select lo_unlink(oid) from pg_largeobject_metadata;`;
    const { error } = await this.watching(psql.play({ line: 0, kind: 'setup', text }));
    await this.caughtUp();
    this.#judged.clear();
    // Without autovacuum, the rows of dropped objects would slow down each later schema change.
    for (const { client } of this.#observers) await client.query('vacuum (analyze, skip_locked)');
    return error === undefined && (await this.#schemas()) === this.#emptySchema;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    // A program would wait for the commits that hang.
    for (const program of [...this.cluster.gateways, this.cluster.replicator]) await program.kill();
    await this.cluster[Symbol.asyncDispose]();
    await this.#releasePermit?.();
  }
}

const mentions = (texts: readonly string[], name: string): boolean =>
  texts.some((text) => text.split(/[\s.,"]+/).includes(name.replaceAll('"', '')));

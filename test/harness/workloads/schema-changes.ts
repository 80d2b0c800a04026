/**
 * Schema changes from all nodes at once, without `pgquorum migrate`, while all nodes write. They run during each fault
 * of a drawn configuration, in the schema `live`. The columns of the table `kept` come and go. The table `reborn` is
 * dropped and created again, and each of its rows names the generation of the table into which it was written. The
 * table `loose` has no key, so each node has rows of its own, until an operator repairs it during the first fault.
 */
import { randomBytes } from 'node:crypto';
import { inspect } from 'node:util';
import { expect } from '@jest/globals';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { asApp, migrationRole, prepareForMigrations } from '../../schemas/application.ts';
import type { Cluster } from '../cluster.ts';
import { isExplained, surely, type Client, type Fault, type Run, type Workload } from '../run.ts';

type Row = Record<string, number | null>;

/** After these errors, a statement must have changed nothing: lock timeout, serialization, deadlock, join. */
const refusals = ['55P03', '40001', '40P01', 'PQ063'];
/** Postgres stores this text out of line, so the WAL omits it from an update. */
const largeText = randomBytes(2400).toString('base64');

const rebornSql = (generation: number): string =>
  `create table live.reborn (id int primary key, generation int default ${generation}, n int, large text);
  insert into live.reborn (id) values (0)`;

const looseSql = (id: number, place: number): string =>
  `insert into live.loose values (${id}, ${place}) returning id, place`;

/** Each node repeats these statements, with a new number each time. */
const cycle: readonly ((number: number) => string)[] = [
  (number) => `alter table live.kept add column added_${number} int`,
  (number) => `alter table live.kept rename column added_${number} to renamed_${number}`,
  (number) =>
    `create table live.made_${number} (id serial primary key); insert into live.made_${number} default values`,
  (number) => `create index concurrently index_${number} on live.kept ((id + ${number}))`,
  (number) => `drop table live.reborn; ${rebornSql(number)}`,
  (number) => `alter table live.kept drop column renamed_${number}`,
];
/** The nodes begin this many statements apart, and run at least as many. So each run has all statements. */
const share = 2;

const objectsSql = `select r.relname, pgquorum.table_fingerprint(r.oid), pg_get_indexdef(r.oid), i.indisvalid
  from pg_class r left join pg_index i on i.indexrelid = r.oid where r.relnamespace = 'live'::regnamespace order by 1`;
const closedSql = `select state from pgquorum.quiesce
  union all select 'closed to writes' where pg_sequence_last_value('pgquorum.closed') > 0`;

const oversleptSql = `select pg_cancel_backend(pid) from pg_stat_activity
  where usename = '${migrationRole}' and wait_event = 'PgSleep' and query_start > clock_timestamp()`;

export class SchemaChangers {
  readonly #cluster: Cluster;
  /** For each node, the statements that it has committed. A comment makes the text of each attempt unique. */
  readonly #committed: string[][] = [[], [], []];
  /** The acknowledged rows. */
  readonly #rows = { kept: [] as Row[], reborn: [] as Row[], loose: [] as Row[] };
  readonly #avoided = new Set<number>();
  /** The place of each running statement. */
  readonly #busy: number[] = [];
  #loops: Promise<void>[] = [];
  #repair: Promise<void> | undefined;
  #highestNumber = 2;
  #ids = 0;
  #hasKilled = false;
  /** Has the SQLSTATE of a cancelled statement, if an operator cancels statements in this run. */
  #cancels: readonly string[] = [];

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  async prepare(): Promise<void> {
    const cluster = this.#cluster;
    for (const [place, node] of cluster.nodes.entries()) {
      await prepareForMigrations(node);
      await cluster.asSuper(place, `create schema live authorization ${migrationRole}`);
    }
    await surely('schema changes are replicated', () =>
      cluster.client().replication.replicateSchemaChanges({ schemas: ['live'] }),
    );
    const keptSql = 'create table live.kept (id int primary key, renamed_1 int, renamed_2 int)';
    await asApp(cluster, 0, `${keptSql}; ${rebornSql(-1)}; create table live.loose (id int, place int)`);
    await eventually('all nodes have the tables', () => cluster.everywhere('table live.reborn'));
    for (const place of this.#committed.keys())
      this.#rows.loose.push(...(await this.#on(place, looseSql((this.#ids += 1), place))));
  }

  readonly workload: Workload = () =>
    Promise.resolve({
      steps: { 'writes under schema changes': (client) => this.#write(client) },
      clients: 3,
      pauseMs: 600,
      faults: { 'schema changes': this.#fault },
      check: () => this.#check(),
    });

  /** An operator who follows the manual, and cancels the statements that oversleep a jump of the clock. */
  readonly sleepersCancelled: Workload = ({ cluster, initialNodes }) => {
    this.#cancels = ['57014'];
    const cancel = async ({ id }: Client): Promise<boolean> => {
      await query({ url: cluster.nodes[id % initialNodes.length]!.superUrl }, oversleptSql);
      return true;
    };
    return Promise.resolve({
      steps: { 'cancels of sleepers': cancel },
      clients: initialNodes.length,
      pauseMs: 2000,
    });
  };

  /** Keeps all statements away from a node, until the result is disposed. */
  async keptFrom(place: number): Promise<Disposable> {
    this.#avoided.add(place);
    await eventually('the schema changes have left the node', () => !this.#busy.includes(place), longWait);
    // The caller restores the node, which loses the rows of its local tables.
    this.#rows.loose = this.#rows.loose.filter((row) => row['place'] !== place);
    return { [Symbol.dispose]: () => void this.#avoided.delete(place) };
  }

  async #on(place: number, sql: string): Promise<Row[]> {
    this.#busy.push(place);
    try {
      return await asApp<Row>(this.#cluster, place, sql);
    } finally {
      this.#busy.splice(this.#busy.indexOf(place), 1);
    }
  }

  /** Each client stays on one node. It writes the id into each column that `kept` has there at that moment. */
  async #write({ id: client, choice }: Client): Promise<boolean> {
    const place = client % this.#committed.length;
    if (this.#avoided.has(place)) return false;
    const id = (this.#ids += 1);
    const fields = Array.from(
      { length: this.#highestNumber + 1 },
      (_, number) => `"added_${number}": ${id}, "renamed_${number}": ${id}`,
    );
    const statements = {
      kept: `insert into live.kept
        select * from json_populate_record(null::live.kept, '{"id": ${id}, ${fields.join()}}') returning *`,
      reborn: `with updated as (update live.reborn set n = ${id} where id = (select max(id) from live.reborn))
        insert into live.reborn (id, large) values (${id}, '${largeText}') returning id, generation`,
      loose: looseSql(id, place),
    };
    const table = choice.of(['kept', 'reborn', 'loose'] as const);
    try {
      this.#rows[table].push(...(await this.#on(place, statements[table])));
      return true;
    } catch (cause) {
      if (this.#cancels.includes(sqlStateOf(cause) ?? '')) return false;
      if (table !== 'reborn' || sqlStateOf(cause) !== '42P01') throw cause;
      // A resync commits each missed statement by itself, because the next one may need copied rows.
      await eventually(`a resync explains ${inspect(cause)}`, () =>
        this.#cluster.replicators[place]!.log.includes('ran a schema change that this node had missed'),
      );
      return false;
    }
  }

  /** Resolves when the statements that the faults have begun are committed. */
  async ended(): Promise<void> {
    await Promise.all([...this.#loops, this.#repair]);
  }

  /**
   * The first time, this also kills the replicator of a node that has closed another one. Its end waits for no
   * statement, so the next fault may hit that too.
   */
  readonly #fault: Fault = async ({ run, cluster }) => {
    let isOver = false;
    this.#loops = this.#committed.map(async (committed, place) => {
      await this.#loops[place];
      await run.guard('schema changes', async () => {
        while (!isOver || committed.length < share) await this.#change(run, place);
      });
    });
    if (!this.#hasKilled) {
      this.#hasKilled = true;
      const findCloser = async () => {
        const states = await cluster.everywhere<{ state: string }>('select state from pgquorum.quiesce');
        const closer = states.findIndex((rows) => rows.some(({ state }) => state !== 'closed'));
        return states.flat().length > 1 && cluster.replicators[closer];
      };
      const replicator = await eventually('a node has closed another one', findCloser, longWait);
      run.say(`  ${replicator.name} is killed`);
      await replicator.kill();
      await replicator.start();
    }
    this.#repair ??= run.guard('the repair of a local table', () => this.#repairLoose(run));
    return () => (isOver = true);
  };

  /** The repair needs all nodes, so a fault may fail its job. The operator then repeats the command. */
  async #repairLoose(run: Run): Promise<void> {
    const cluster = this.#cluster;
    const request = { schemas: ['live'], tables: ['live.loose'], fix: true, merge: 'all' };
    const attempt = async (): Promise<boolean> => {
      const { job } = await cluster.client().collections.attachSchemas(request);
      const { state, error } = await cluster.finished(job!.id, longWait);
      run.say(`  the repair of live.loose: ${state} ${error?.detail ?? ''}`);
      return state === 'done';
    };
    await eventually('the local table is repaired', attempt, { ...longWait, everyMs: 1000 });
  }

  /** Repeats the next statement of the node until it has committed. */
  async #change(run: Run, place: number): Promise<void> {
    const committed = this.#committed[place]!;
    const turn = place * share + committed.length;
    const number = Math.floor(turn / cycle.length) * this.#committed.length + place;
    const statement = cycle[turn % cycle.length]!(number);
    const { name } = this.#cluster.nodes[place]!;
    this.#highestNumber = Math.max(this.#highestNumber, number);
    const failures = new Set<string>();
    const harmless = [...refusals, ...this.#cancels];
    const attempt = async (): Promise<string> => {
      await eventually(`${name} may be used`, () => !this.#avoided.has(place), longWait);
      const sql = `${statement} /* attempt ${(this.#ids += 1)} */`;
      try {
        // As on one Postgres, a concurrent build that fails leaves an invalid index.
        if (sql.includes('concurrently')) await this.#on(place, `drop index if exists live.index_${number}`);
        await this.#on(place, sql);
      } catch (cause) {
        if (!failures.has(String(cause))) run.say(`  ${name}: ${String(cause)}`);
        failures.add(String(cause));
        const isInDoubt = isExplained(cause) && !harmless.includes(sqlStateOf(cause) ?? '');
        if (!isInDoubt || !(await this.#hasCommitted(place, sql))) throw cause;
      }
      return sql;
    };
    committed.push(await surely(`${name} changes the schema`, attempt, ...harmless));
    run.say(`  ${name}: ${statement.slice(0, 60)}`);
  }

  async #hasCommitted(place: number, sql: string): Promise<boolean> {
    const ask = () =>
      this.#cluster.query(place, 'select from pgquorum.schema_change where query = $1', [sql]);
    return (await surely('the node answers again', ask)).length > 0;
  }

  /** Waits until all nodes return the same rows, and returns them. */
  #agreed<R extends object>(sql: string): Promise<R[]> {
    return eventually(`all nodes agree on: ${sql}`, async () => {
      const found = await this.#cluster.everywhere<R>(sql);
      for (const rows of found) expect(rows).toEqual(found[0]);
      return found[0]!;
    });
  }

  async #check(): Promise<void> {
    const cluster = this.#cluster;
    await eventually(
      'no node is closed',
      async () => (await cluster.everywhere(closedSql)).flat().length === 0,
    );
    const history = await this.#agreed<{ node: string; query: string; ordinal: number }>(
      'select number, node, query, ordinal, signature from pgquorum.schema_change order by number',
    );
    const attempts = history.filter(
      ({ query: text, ordinal }) => text.includes('/* attempt') && ordinal === 1,
    );
    for (const [place, committed] of this.#committed.entries()) {
      const own = attempts.filter(({ node }) => node === cluster.nodes[place]!.name);
      expect(own.map((row) => row.query)).toEqual(committed);
    }
    const objects = await this.#agreed<{ relname: string; indisvalid: boolean | null }>(objectsSql);
    const usable = objects.filter(({ indisvalid }) => indisvalid !== false).map(({ relname }) => relname);
    const statements = attempts.map((row) => row.query).join();
    expect(usable).toEqual(expect.arrayContaining(statements.match(/(made|index)_\d+/g)!));

    const kept = new Map(
      (await this.#agreed<Row>('table live.kept order by id')).map((row) => [row['id'], row]),
    );
    const nameNow = (column: string) =>
      statements.includes(`rename column ${column} `) ? column.replace('added', 'renamed') : column;
    for (const row of this.#rows.kept) {
      const columns = Object.keys(row)
        .map(nameNow)
        .filter((column) => !statements.includes(`drop column ${column} `));
      expect(kept.get(row['id'])).toMatchObject(
        Object.fromEntries(columns.map((column) => [column, row['id']])),
      );
    }

    const loose = await this.#agreed<Row>('select id, place from live.loose order by id');
    expect(loose).toEqual(expect.arrayContaining(this.#rows.loose));
    expect(new Set(loose.map((row) => row['id'])).size).toBe(loose.length);

    await this.#agreed('select id, n, md5(large) from live.reborn order by id');
    const reborn = await this.#agreed<Row>('select id, generation from live.reborn order by id');
    const last = Number(statements.match(/(?<=generation int default )\d+/g)!.at(-1));
    expect(reborn.filter((row) => row['generation'] !== last)).toEqual([]);
    expect(reborn).toEqual(
      expect.arrayContaining(this.#rows.reborn.filter((row) => row['generation'] === last)),
    );
  }
}

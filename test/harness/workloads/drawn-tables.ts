/**
 * The tables of a drawn configuration, and the history of their writes. All tables begin with the same keys. The first
 * word of a key says who writes the row, and so what is promised for it:
 *
 * - `shared`: all writers, but nobody deletes it. So its counter must be exact.
 * - `patched`: only patches at `quorum`. So each patch must stay in the row.
 * - `ported`: only the SQL port, which inserts it, and writes it in turns. So each write must stay in the row.
 * - `reborn`: SQL, which also deletes and inserts it.
 * - `idle`: only faults and checkers.
 */
import { randomBytes } from 'node:crypto';
import { expect } from '@jest/globals';
import type { ConflictRules } from '../../../libs/client/index.ts';
import type { Write } from '../checkers/history.ts';
import type { Cluster } from '../cluster.ts';
import type { Configuration, DrawnTable, Feature, TableKind } from '../draw.ts';
import { patient, surely } from '../run.ts';

export const keyCounts = { shared: 30, patched: 2, reborn: 40, idle: 3 } as const;
export const keys = Object.entries(keyCounts).flatMap(([group, count]) =>
  Array.from({ length: count }, (_, at) => `${group} ${at}`),
);

/** Postgres stores this text out of line (TOAST), so the WAL omits it from an update that leaves it alone. */
const largeText = randomBytes(2400).toString('base64');

export class Table {
  readonly name: string;
  readonly kind: TableKind;
  readonly relation: string;
  readonly writes: Write[] = [];
  /** The marks that a write has seen and removed, apart from those that `observerSql` logs. */
  readonly replaced = new Set<string>();
  /** The keys of the deletes after which no insert was acknowledged. */
  readonly deleted: string[] = [];
  /** The places of the nodes on which a migration has added the column `added`. */
  readonly migrated = new Set<number>();
  readonly #features: readonly Feature[];

  constructor(name: string, { kind, features }: DrawnTable) {
    this.name = name;
    this.kind = kind;
    this.relation = `${kind === 'attached' ? 'store' : 'public'}.${name}`;
    this.#features = features;
  }

  has(feature: Feature): boolean {
    return this.#features.includes(feature);
  }

  /** The metadata of a new row. A created table has no other column for its text and its large value. */
  metadata(body: string): Record<string, string> {
    return this.kind === 'attached' ? {} : { body, ...(this.has('large') && { large: largeText }) };
  }

  /** SQL: the assignment of the text that the embedder reads. */
  setTextSql(body: string): string {
    return this.kind === 'attached' ? `body = '${body}'` : `metadata = metadata || '{"body": "${body}"}'`;
  }
}

/**
 * Rows of `notes` are only inserted. They are the parents of foreign keys, and the receipts of `count_write`. A receipt
 * has the mark that its write has added, so all tries of a request have the same one.
 */
const commonSql = `create schema store;
  create table store.notes (id text primary key, counted text, mark text);
  create table store.totals (id text primary key, n bigint not null default 0);
  create function store.count_write() returns trigger language plpgsql as $$ begin
    update store.totals set n = n + 1 where id = tg_argv[0];
    insert into store.notes values (gen_random_uuid(), tg_argv[0], coalesce(
      nullif(new.metadata ->> 'upsert', old.metadata ->> 'upsert'),
      (select min(field) from jsonb_object_keys(new.metadata) field
        where field like '#%' and (old.metadata ? field) is not true)));
    return null;
  end $$;
  create function store.log_replaced() returns trigger language plpgsql as $$ begin
    raise log 'upsert replaces %', old.metadata - 'large';
    return null;
  end $$`;

/** An upsert does not tell its client what it has replaced. The server's log does, and it survives a restore. */
const observerSql = ({ relation }: Table): string => `create trigger log_replaced after update on ${relation}
  for each row when (new.metadata -> 'upsert' is distinct from old.metadata -> 'upsert'
    and current_setting('pgquorum.apply', true) is distinct from 'on') execute function store.log_replaced()`;

const counterSql = ({ name, relation }: Table): string => `create trigger count_write
  after insert or update of metadata on ${relation} for each row when (new.id !~ '^idle')
  execute function store.count_write('${name}')`;

/** A spare database gets a created table when it joins. The table must have its triggers before its first write. */
const onCreationSql = ({ name, relation }: Table, statements: string): string => `
  create function store.prepare_${name}() returns event_trigger language plpgsql as $$ begin
    if exists (select from pg_event_trigger_ddl_commands() where object_identity = '${relation}') then
      ${statements};
    end if;
  end $$;
  create event trigger prepare_${name} on ddl_command_end when tag in ('CREATE TABLE')
    execute function store.prepare_${name}()`;

function attachedSql(table: Table): string {
  const { relation } = table;
  const isPartitioned = table.has('partitions');
  const columns = [
    `id text primary key, embedding vector(4), metadata jsonb not null default '{}'`,
    `body text not null default 'text', a text, b text, n bigint not null default 0`,
    table.has('large') && 'large text',
    table.has('references') && 'parent text references store.notes',
    // Postgres demands the partition key in each unique index.
    table.has('unique') && `email text, unique (email${isPartitioned ? ', id' : ''})`,
  ];
  const createSql = `create table ${relation} (${columns.filter(Boolean).join()})`;
  const partitionSql = (at: number): string =>
    `create table ${relation}_${at} partition of ${relation} for values with (modulus 2, remainder ${at})`;
  return isPartitioned
    ? `${createSql} partition by hash (id); ${partitionSql(0)}; ${partitionSql(1)}`
    : createSql;
}

async function attach(
  cluster: Cluster,
  name: string,
  more: { conflicts?: ConflictRules; metadata?: string } = {},
) {
  const request = { table: `store.${name}`, allow: { uniqueConstraints: true }, ...more };
  const { job } = await surely(`${name} is attached`, () =>
    cluster.client().collections.attach(name, request),
  );
  return job.id;
}

/** Returns the id of the job that copies the rows. */
async function makeAttached(cluster: Cluster, table: Table): Promise<string> {
  for (const place of cluster.nodes.keys()) await cluster.query(place, attachedSql(table));
  await cluster.query(
    0,
    `insert into ${table.relation} (id, body) select id, id from unnest($1::text[]) id`,
    [keys],
  );
  if (table.has('large')) await cluster.query(0, `update ${table.relation} set large = $1`, [largeText]);
  const conflicts: ConflictRules = {
    ...(table.has('counters') && { counters: ['n'] }),
    ...(table.has('merged') && { merge: 'columns' }),
  };
  return attach(cluster, table.name, { conflicts, metadata: 'metadata' });
}

async function makeCreated(cluster: Cluster, table: Table): Promise<void> {
  const api = cluster.client();
  const definition = {
    dimension: 4,
    shards: 4,
    ...(table.has('factor') && { replicationFactor: 2 }),
    ...(table.has('leased') && ({ writes: 'leased' } as const)),
    ...(table.has('counters') && ({ conflicts: { strategy: 'crdt', crdt: { n: 'pn-counter' } } } as const)),
  };
  await surely(`${table.name} is created`, () => api.collections.put(table.name, definition));
  const items = keys.map((id) => ({ id, embedding: null, metadata: table.metadata(id) }));
  await api.vectors.upsert(table.name, items, { ...patient, consistency: 'all' });
}

export function requestEmbedder(cluster: Cluster, { name, kind }: Table): Promise<unknown> {
  const embedder = { endpoint: 'test', ...(kind === 'attached' ? { column: 'body' } : { field: 'body' }) };
  return cluster.client().collections.change(name, { embedder }, { retries: 0 });
}

export const switchEmbedderOn = (cluster: Cluster, table: Table): Promise<unknown> =>
  surely(`${table.name} gets an embedder`, () => requestEmbedder(cluster, table));

async function addTriggers(cluster: Cluster, table: Table, { writers }: Configuration): Promise<void> {
  const triggers = [
    table.has('triggers') && counterSql(table),
    writers.includes('upserts') && observerSql(table),
  ];
  const sql = triggers.filter(Boolean).join(';');
  if (sql === '') return;
  for (const place of cluster.nodes.keys())
    if (placesWith(cluster, table).includes(place)) await cluster.query(place, sql);
    else await cluster.asSuper(place, onCreationSql(table, sql));
}

/** Resolves when all nodes have the tables with their rows. */
export async function makeTables(cluster: Cluster, configuration: Configuration): Promise<Table[]> {
  const tables = configuration.tables.map((drawn, at) => new Table(`table${at + 1}`, drawn));
  for (const place of cluster.nodes.keys()) await cluster.query(place, commonSql);
  const jobs = [await attach(cluster, 'notes')];
  await cluster.query(0, `insert into store.notes values ('first')`);
  const counted = tables.filter((table) => table.has('triggers')).map(({ name }) => name);
  await cluster.query(0, 'insert into store.totals select unnest($1::text[])', [counted]);
  if (counted.length > 0) jobs.push(await attach(cluster, 'totals', { conflicts: { counters: ['n'] } }));
  for (const table of tables)
    if (table.kind === 'attached') jobs.push(await makeAttached(cluster, table));
    else await makeCreated(cluster, table);
  for (const job of jobs) expect(await cluster.finished(job)).toMatchObject({ state: 'done' });
  await cluster.caughtUp();
  for (const table of tables) await addTriggers(cluster, table, configuration);
  for (const table of tables)
    if (table.has('embedder') && !hasLateEmbedder(table, configuration))
      await switchEmbedderOn(cluster, table);
  return tables;
}

/** That condition writes on a random node, which a leased table would refuse. */
export const hasLateEmbedder = (table: Table, { conditions }: Configuration): boolean =>
  conditions.includes('late embedder') && table.has('embedder') && !table.has('leased');

/** The databases that have the table. A spare one needs an attached table before it joins. */
export const placesWith = (cluster: Cluster, { kind }: Table): readonly number[] =>
  kind === 'attached' ? [...cluster.nodes.keys()] : [...cluster.places, ...cluster.learners];

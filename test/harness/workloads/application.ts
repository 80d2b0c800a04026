/**
 * An application that writes to its tables by SQL on every node, and runs its migrations on the first node. The
 * migrations come from the fuzzer of schema changes. The table t0 is never dropped, so it has rows from the whole run.
 */
import { expect } from '@jest/globals';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { whileQuiesced } from '#core/ddl/changes/quiesce.pg.ts';
import { query } from '#testing/query.pg.ts';
import { objectsOf } from '../../features/attach/schema-dump.ts';
import { migrationRole, prepareForMigrations } from '../../schemas/application.ts';
import {
  adding,
  createTable,
  stemOf,
  tablesSql,
  takingAway,
  type FuzzTable,
} from '../../schemas/fuzz-statements.ts';
import { surely, type Client, type Fault, type Workload } from '../run.ts';

const ownTablesSql = `select * from (${tablesSql}) t where name ~ '^t[0-9]'`;
const tablesMax = 4;

export const application: Workload = async (run) => {
  const { cluster } = run;
  const on = <R extends object>(place: number, sql: string): Promise<R[]> => {
    const url = new URL(cluster.nodes[place]!.url);
    url.username = url.password = migrationRole;
    return query<R>({ url: url.href }, sql);
  };
  for (const node of cluster.nodes) await prepareForMigrations(node);
  await surely('schema changes are replicated', () =>
    cluster
      .client()
      .replication.replicateSchemaChanges({ schemas: ['public'], node: cluster.nodes[0]!.name }),
  );
  const choice = run.choice.fork('migrations');
  await on(0, createTable({ choice, at: 0 }));
  /**
   * For each table and key, the values that `n` may have: that of the last acknowledged write, and those of later
   * writes with an unknown outcome. Null means no row.
   */
  const written = new Map<string, Map<number, (number | null)[]>>();
  const dropped = new Set<string>();
  let turn = 0;
  let names = 0;

  /** Each node writes keys of its own, mostly new ones. All nodes write key 1. */
  async function write({ choice: own }: Client): Promise<boolean> {
    const place = own.of(run.initialNodes);
    const tables = await on<FuzzTable>(place, ownTablesSql);
    if (tables.length === 0) return false;
    const { name, key } = own.chance(60) ? tables[0]! : own.of(tables);
    const isNew = own.chance(70);
    const n = (turn += 1);
    const id = own.chance(10) ? 1 : 10 * (isNew ? n : own.between(1, n)) + place;
    const value = !isNew && own.chance(40) ? null : n;
    const rows = written.get(stemOf(name)) ?? new Map<number, (number | null)[]>();
    written.set(stemOf(name), rows.set(id, [...(rows.get(id) ?? [null]), value]));
    const upsert = `insert into ${name} (${key}, n) values ('${id}', ${n}) on conflict (${key}) do update set n = ${n}`;
    try {
      await on(place, value === null ? `delete from ${name} where ${key} = '${id}'` : upsert);
    } catch (cause) {
      // A migration has renamed the table or its key.
      if (['42P01', '42703'].includes(sqlStateOf(cause) ?? '')) return false;
      throw cause;
    }
    rows.set(id, [value]);
    return true;
  }

  async function change(statements: typeof adding): Promise<void> {
    const tables = await on<FuzzTable>(0, ownTablesSql);
    const table = choice.of(tables);
    const step = { choice, table, at: (names += 1) };
    const sql = tables.length < 2 && statements === adding ? createTable(step) : choice.of(statements)(step);
    if (sql.startsWith('drop table') && table === tables[0]) return change(statements);
    if (sql.startsWith('create table t') && tables.length >= tablesMax) return change(statements);
    if (sql.startsWith('drop table')) dropped.add(stemOf(table.name));
    run.say(`migration: ${sql.replaceAll(/\s+/g, ' ').slice(0, 100)}`);
    await on(0, sql);
  }

  const add: Fault = async () => {
    for (let left = 2; left > 0; left--) await surely('the schema grows', () => change(adding));
    return () => undefined;
  };

  const takeAway: Fault = async () => {
    const { stillClosed } = await whileQuiesced(
      cluster.addresses(0),
      { without: [], waitMs: 240_000 },
      async () => {
        for (let left = 2; left > 0; left--) await surely('the schema shrinks', () => change(takingAway));
      },
    );
    expect(stillClosed).toEqual([]);
    return () => undefined;
  };

  return {
    steps: { 'writes of the application': write },
    pauseMs: 400,
    faults: { 'migration that adds': add, 'migration that takes away': takeAway },
    check: async () => {
      const tables = await on<FuzzTable>(0, ownTablesSql);
      for (const [stem, rows] of written) {
        if (dropped.has(stem)) continue;
        const { name, key } = tables.find((table) => stemOf(table.name) === stem)!;
        const found = await on<{ id: number; n: number }>(0, `select ${key}::int as id, n from ${name}`);
        const values = new Map(found.map(({ id, n }) => [id, n]));
        const lost = [...rows].filter(
          ([id, allowed]) => id !== 1 && !allowed.includes(values.get(id) ?? null),
        );
        const once = await on(
          0,
          `select price = 2::numeric ^ doubled as once from ${name} where ${key} = '0'`,
        );
        expect({ name, lost: lost.slice(0, 20), once }).toEqual({ name, lost: [], once: [{ once: true }] });
      }
      const dumps = await Promise.all(cluster.members.map(({ superUrl }) => objectsOf(superUrl)));
      // Ignore the names of NOT NULL constraints, because only Postgres 18 has them.
      const [first, ...others] = dumps.map((dump) => dump.replaceAll(/CONSTRAINT \w+ NOT NULL/g, 'NOT NULL'));
      for (const dump of others) expect(dump).toBe(first);
    },
  };
};

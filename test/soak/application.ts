/**
 * An application that writes its tables by SQL on every node, and migrates them on the first. The migrations are those
 * of the fuzzer of schema changes. The table t0 is never dropped, so it has rows from the whole run.
 */
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import { isKind, isUnreachable } from '#core/postgres/classify.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCli } from '../cli/run.ts';
import type { Choice } from '../fuzz/choice.ts';
import { migrationRole, prepareForMigrations } from '../schemas/application.ts';
import {
  adding,
  createTable,
  stemOf,
  tablesSql,
  takingAway,
  type FuzzTable,
} from '../schemas/fuzz-statements.ts';
import { pause } from './journal.ts';
import { regionOf, type Scene } from './scene.ts';

/** A value of `n`, or null for no row. */
type Value = number | null;

const ownTablesSql = `select * from (${tablesSql}) t where name ~ '^t[0-9]'`;
const tablesMax = 4;
const renamed = ['42P01', '42703'];

export class Application {
  readonly #scene: Scene;
  readonly #choice: Choice;
  /** For each table and key: the last acknowledged value, and those of later writes whose outcome is unknown. */
  readonly #rows = new Map<string, Map<number, Value[]>>();
  readonly #maybeDropped = new Set<string>();
  #at = 0;

  constructor(scene: Scene, choice: Choice) {
    this.#scene = scene;
    this.#choice = choice;
  }

  async prepare(): Promise<void> {
    const { servers } = this.#scene;
    for (const server of servers) await prepareForMigrations(server);
    await eventually(
      'schema changes are replicated',
      () =>
        this.#scene
          .client()
          .replication.replicateSchemaChanges({ schemas: ['public'], node: servers[0]!.name }),
      { everyMs: 1000 },
    );
    await this.#run(0, createTable({ choice: this.#choice, at: 0 }));
  }

  async write(signal: AbortSignal): Promise<void> {
    const writers = this.#scene.servers.map((_, node) => {
      const choice = this.#choice.fork(`writer ${node}`);
      let turn = 0;
      return this.#scene.journal.repeat('a write by SQL', { everyMs: 3000, signal }, () =>
        this.#writeOne(node, choice, (turn += 1)),
      );
    });
    await Promise.all(writers);
  }

  async migrate(everyMs: number, signal: AbortSignal): Promise<void> {
    const choice = this.#choice.fork('migrations');
    await pause(everyMs / 2, signal);
    await this.#scene.journal.repeat('a migration', { everyMs, signal }, async () => {
      for (let left = 2; left > 0; left -= 1) await this.#change('additive schema changes', choice, adding);
      await this.#underMigrate(choice);
    });
  }

  async tables(): Promise<string[]> {
    return (await this.#run<FuzzTable>(0, ownTablesSql)).map(({ name }) => name);
  }

  /** Call it when the nodes are equal. */
  async audit(): Promise<void> {
    const tables = await this.#run<FuzzTable>(0, ownTablesSql);
    for (const [stem, written] of this.#rows) {
      const table = tables.find(({ name }) => stemOf(name) === stem);
      if (table === undefined && this.#maybeDropped.has(stem)) continue;
      const { name, key } = table!;
      const rows = await this.#run<{ id: number; n: number }>(0, `select ${key}::int as id, n from ${name}`);
      const found = new Map(rows.map(({ id, n }) => [id, n]));
      const lost = [...written].filter(([id, values]) => !values.includes(found.get(id) ?? null));
      expect({ name, lost: lost.slice(0, 20) }).toEqual({ name, lost: [] });
      const once = `select price = 2::numeric ^ doubled as once from ${name} where ${key} = '0'`;
      expect(await this.#run(0, once)).toEqual([{ once: true }]);
    }
  }

  #run<R extends object>(node: number, sql: string): Promise<R[]> {
    const url = new URL(this.#scene.servers[node]!.url);
    url.username = url.password = migrationRole;
    return query<R>({ url: url.href }, sql);
  }

  /** Returns null if it has failed in a way that a fault explains, or with one of the states. */
  async #try<R extends object>(kind: string, node: number, sql: string, ...states: string[]) {
    try {
      return await this.#run<R>(node, sql);
    } catch (cause) {
      const state = sqlStateOf(cause) ?? '';
      if (!isUnreachable(cause) && !isKind(cause, 'deadlock') && !states.includes(state))
        throw new Error(`node ${node + 1}: ${sql}`, { cause });
      this.#scene.journal.failed(kind, isUnreachable(cause) ? 'unreachable' : state);
      return null;
    }
  }

  /** Each node writes keys of its own, mostly new ones. All nodes write key 1. */
  async #writeOne(node: number, choice: Choice, turn: number): Promise<void> {
    const kind = 'writes by SQL';
    const tables = await this.#try<FuzzTable>(kind, node, ownTablesSql);
    if (tables === null || tables.length === 0) return;
    const { name, key } = choice.chance(60) ? tables[0]! : choice.of(tables);
    const isNew = choice.chance(70);
    const id = choice.chance(10) ? 1 : 10 * (isNew ? turn : choice.between(1, turn)) + node;
    const value = !isNew && choice.chance(40) ? null : turn;
    const sql =
      value === null
        ? `delete from ${name} where ${key} = '${id}'`
        : `insert into ${name} (${key}, n) values ('${id}', ${turn}) on conflict (${key}) do update set n = ${turn}`;
    const isDone = (await this.#try(kind, node, sql, ...renamed)) !== null;
    if (isDone) this.#scene.journal.acknowledged(kind);
    if (id === 1) return;
    const rows = this.#rows.get(stemOf(name)) ?? new Map<number, Value[]>();
    this.#rows.set(stemOf(name), rows.set(id, isDone ? [value] : [...(rows.get(id) ?? [null]), value]));
  }

  /** A statement is refused with PQ064 if `pgquorum migrate` has lost its permit. */
  async #change(kind: string, choice: Choice, statements: typeof adding): Promise<void> {
    const tables = await this.#try<FuzzTable>(kind, 0, ownTablesSql);
    if (tables === null) return;
    const table = choice.of(tables);
    const step = { choice, table, at: (this.#at += 1) };
    let sql = tables.length < 2 && statements === adding ? createTable(step) : choice.of(statements)(step);
    if (sql.startsWith('drop table') && table === tables[0]) return;
    if (sql.startsWith('create table t') && tables.length >= tablesMax) return;
    if (sql.startsWith('drop table')) this.#maybeDropped.add(stemOf(table.name));
    // The schema node takes writes during a migration. Without the lock, the copy would lack some.
    if (sql.startsWith('create table x')) sql = `lock table ${table.name}; ${sql}`;
    const isDone = (await this.#try(kind, 0, sql, 'PQ064')) !== null;
    if (isDone) this.#scene.journal.acknowledged(kind);
    this.#scene.journal.say(
      `migration${isDone ? '' : ' refused'}: ${sql.replaceAll(/\s+/g, ' ').slice(0, 100)}`,
    );
  }

  /** The command refuses while a node is down, or a backup runs. */
  async #underMigrate(choice: Choice): Promise<void> {
    const kind = 'schema changes under pgquorum migrate';
    const done = join(this.#scene.folder, 'migrated');
    rmSync(done, { force: true });
    const wait = `echo begun; until [ -e ${done} ]; do sleep 0.2; done`;
    using command = startCli(['migrate', '--', 'sh', '-c', wait], { env: this.#scene.settings(regionOf(0)) });
    const { child, printed } = command;
    await eventually('migrate begins or ends', () => printed.stdout !== '' || child.exitCode !== null);
    if (child.exitCode !== null) this.#scene.journal.failed(kind, 'not begun');
    for (let left = 2; left > 0 && child.exitCode === null; left -= 1)
      await this.#change(kind, choice, takingAway);
    writeFileSync(done, '');
    const { code, stderr } = await command.ended;
    if (code !== 0)
      this.#scene.journal.say(`pgquorum migrate: ${stderr.replaceAll(/\s+/g, ' ').slice(0, 300)}`);
    expect(stderr).not.toMatch(/^\s+at /m);
  }
}

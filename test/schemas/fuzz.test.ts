/**
 * Random schema changes among writes on all nodes, while replicators, servers and `pgquorum migrate` are killed. In the
 * second round the nodes are 150 ms apart. A seed repeats the choices, but not the timing.
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first round
 */
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { isUnreachable } from '#core/postgres/classify.ts';
import { hasCondition, sqlStateOf } from '#core/postgres/sqlstate.ts';
import { isLong, seedOr } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCli } from '../cli/run.ts';
import { Choice } from '../harness/choice.ts';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, schemasConverged, startApplication } from './application.ts';
import { adding, createTable, stemOf, tablesSql, takingAway, type FuzzTable } from './fuzz-statements.ts';

const firstSeed = seedOr(1);
const statements = isLong ? 400 : 30;

/** A value of `n`, or null for a deleted row. */
type Value = number | null;

class Round {
  readonly #cluster: Cluster;
  readonly #choice: Choice;
  /** For each table and key: the last acknowledged value, and those of later writes whose outcome is unknown. */
  readonly #rows = new Map<string, Map<number, Value[]>>();
  readonly #maybeDropped = new Set<string>();
  readonly counts = { added: 0, migrated: 0, written: 0, kills: 0 };
  #at = 0;
  #isOver = false;

  constructor(cluster: Cluster, seed: number) {
    this.#cluster = cluster;
    this.#choice = new Choice(String(seed));
  }

  async run(): Promise<void> {
    const parts = [this.#change(), this.#kill(), ...this.#cluster.places.map((node) => this.#write(node))];
    const ended = await Promise.allSettled(parts.map((part) => part.finally(() => (this.#isOver = true))));
    for (const outcome of ended) if (outcome.status === 'rejected') throw outcome.reason;
  }

  async #restartReplicator(node: number, downMs: number): Promise<void> {
    const replicator = this.#cluster.replicators[node]!;
    await replicator.kill();
    await sleep(downMs);
    await replicator.start();
  }

  /** Kills something after every few schema changes, and not by time, so that a slow machine makes progress too. */
  async #kill(): Promise<void> {
    const choice = this.#choice.fork('kills');
    for (;;) {
      const due = this.#at + choice.between(3, 10);
      while (this.#at < due && !this.#isOver) await sleep(50);
      if (this.#isOver) return;
      await sleep(choice.below(500));
      const node = choice.below(3);
      const downMs = choice.below(2000);
      this.counts.kills += 1;
      if (choice.chance(60)) await this.#restartReplicator(node, downMs);
      else {
        await this.#cluster.servers[node]!.kill9();
        await sleep(downMs);
        await this.#cluster.servers[node]!.start();
      }
    }
  }

  /** Runs a statement. Returns null if it fails in a way that a kill or a migration explains. */
  async #try<R extends object>(node: number, sql: string, ...also: string[]): Promise<R[] | null> {
    try {
      return await asApp<R>(this.#cluster, node, sql);
    } catch (cause) {
      const isExplained =
        isUnreachable(cause) ||
        hasCondition(cause, 'serialization_failure', 'deadlock_detected') ||
        also.includes(sqlStateOf(cause) ?? '');
      if (isExplained) return null;
      throw new Error(`node ${node}: ${sql}: ${sqlStateOf(cause)} ${String(cause)}`, { cause });
    }
  }

  /** Each node writes keys of its own, and all of them write key 1. */
  async #write(node: number): Promise<void> {
    const choice = this.#choice.fork(`writer ${node}`);
    const renamed = ['42P01', '42703'];
    for (let n = 1; !this.#isOver; n += 1) {
      await sleep(isLong ? 100 : 250);
      const tables = await this.#try<FuzzTable>(node, tablesSql);
      if (tables === null || tables.length === 0) continue;
      const { name, key } = choice.of(tables);
      const id = choice.chance(15) ? 1 : 100 * (node + 1) + choice.below(30);
      const value = choice.chance(15) ? null : n;
      const sql =
        value === null
          ? `delete from ${name} where ${key} = '${id}'`
          : `insert into ${name} (${key}, n) values ('${id}', ${n}) on conflict (${key}) do update set n = ${n}`;
      const isDone = (await this.#try(node, sql, ...renamed)) !== null;
      if (isDone) this.counts.written += 1;
      if (id === 1) continue;
      const rows = this.#rows.get(stemOf(name)) ?? new Map<number, Value[]>();
      this.#rows.set(stemOf(name), rows.set(id, isDone ? [value] : [...(rows.get(id) ?? [null]), value]));
    }
  }

  async #change(): Promise<void> {
    const choice = this.#choice.fork('changes');
    // Kills can make every migration of a short round fail. It then goes on for a while.
    while (this.#at < statements * (this.counts.migrated > 0 ? 1 : 3) && !this.#isOver)
      if (choice.chance(25)) await this.#migrate(choice);
      else if (await this.#statement(choice, adding)) this.counts.added += 1;
  }

  async #statement(choice: Choice, kinds: typeof adding): Promise<boolean> {
    await sleep(choice.below(400));
    const tables = await eventually('the schema node answers', () => this.#try<FuzzTable>(0, tablesSql));
    const at = (this.#at += 1);
    const sql =
      tables.length < 2
        ? createTable({ choice, at })
        : choice.of(kinds)({ choice, at, table: choice.of(tables) });
    if (sql.startsWith('drop table')) this.#maybeDropped.add(stemOf(sql.split(' ')[2]!));
    return (await this.#try(0, sql, '55P03')) !== null;
  }

  /**
   * Runs schema changes under `pgquorum migrate`. The command refuses to start while a node is down. If the command has
   * lost its permit (see quiesce.pg.ts), a statement asks for its own.
   */
  async #migrate(choice: Choice): Promise<void> {
    const done = join(this.#cluster.folder, 'done');
    rmSync(done, { force: true });
    const wait = `echo begun; until [ -e ${done} ]; do sleep 0.1; done`;
    using command = startCli(['migrate', '--', 'sh', '-c', wait], { env: this.#cluster.env(0) });
    const { child, printed } = command;
    await eventually(
      'migrate begins or ends',
      () => printed.stdout !== '' || child.exitCode !== null,
      longWait,
    );
    for (let left = choice.between(2, 6); left > 0 && child.exitCode === null; left -= 1) {
      const isLast = choice.chance(10);
      if (isLast) setTimeout(() => child.kill('SIGKILL'), choice.below(400));
      if (await this.#statement(choice, takingAway)) this.counts.migrated += 1;
      if (isLast) break;
    }
    writeFileSync(done, '');
    const { stderr } = await command.ended;
    expect(stderr).not.toMatch(/^\s+at /m);
  }

  async judge(): Promise<void> {
    const cluster = this.#cluster;
    await schemasConverged(cluster);
    const tables = await asApp<FuzzTable>(cluster, 0, tablesSql);
    for (const [stem, written] of this.#rows) {
      const table = tables.find(({ name }) => stemOf(name) === stem);
      if (table === undefined && this.#maybeDropped.has(stem)) continue;
      const { name, key } = table!;
      const rows = await asApp<{ id: number; n: number }>(
        cluster,
        0,
        `select ${key}::int as id, n from ${name}`,
      );
      const found = new Map(rows.map(({ id, n }) => [id, n]));
      const lost = [...written].filter(([id, values]) => !values.includes(found.get(id) ?? null));
      expect({ name, lost }).toEqual({ name, lost: [] });
      const once = `select price = 2::numeric ^ doubled as once from ${name} where ${key} = '0'`;
      expect(await asApp(cluster, 0, once)).toEqual([{ once: true }]);
    }
    await eventually('all nodes are open', async () => {
      const found = await Promise.all(
        cluster.places.map((node) => cluster.query(node, 'table pgquorum.quiesce')),
      );
      return found.flat().length === 0;
    });
    await cluster.healthy({ ...longWait, everyMs: 500 });
  }
}

test.each([
  { seed: firstSeed, roundTripMs: 0 },
  { seed: firstSeed + 1, roundTripMs: 150 },
])(
  'schemas and rows come out equal, and no acknowledged write is lost: seed $seed, $roundTripMs ms apart',
  async ({ seed, roundTripMs }) => {
    await using cluster = await startApplication({
      servers: true,
      regions: true,
      children: 'replicators',
      shape: (regions) => regions.shape({ roundTripMs }),
    });
    const round = new Round(cluster, seed);
    await round.run();
    process.stderr.write(`seed ${seed}: ${JSON.stringify(round.counts)}\n`);
    await round.judge();
    expect(Math.min(...Object.values(round.counts))).toBeGreaterThan(0);
  },
  3_600_000,
);

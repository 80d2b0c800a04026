/**
 * The table of a collection, and a model of it. Every statement runs in Postgres and in the model. After each one, all
 * rows, versions, open losers and remembered requests are compared. The model gets the counter and the time from the
 * node, and predicts everything else.
 */
import { expect } from '@jest/globals';
import type pg from 'pg';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import { writeLocally } from '#core/model/versioning/local-write.ts';
import { absentState, type KeyState } from '#core/model/versioning/merge.ts';
import { join, sameClock, type Clock } from '#core/model/clocks/clock.ts';
import { isPurged, noHorizon, type PurgeHorizon } from '#core/model/versioning/purge.ts';
import type { Epoch, Version } from '#core/model/versioning/version.ts';
import { dotText, type HlcValue, type NodeNumber } from '#core/model/clocks/dot.ts';
import { testDefinition } from '#testing/definition.ts';

export type Statement =
  | { readonly kind: 'insert' | 'upsert' | 'update' | 'delete' | 'merge'; readonly keys: readonly string[] }
  | { readonly kind: 'rename'; readonly from: string; readonly to: string }
  | { readonly kind: 'truncate' };

export type Step =
  | {
      readonly kind: 'transaction';
      readonly statements: readonly Statement[];
      /** Does not count if the transaction truncates, which needs READ COMMITTED. */
      readonly isSerializable: boolean;
      readonly ends: 'commit' | 'rollback';
      readonly request: string | null;
    }
  /**
   * Simulates an applied change: the key gets a version of another node. The key may have seen more than that version,
   * including counters of this node that its sequence has not reached yet.
   */
  | {
      readonly kind: 'arrival';
      readonly key: string;
      readonly origin: number;
      readonly epoch: number;
      readonly aheadMs: number;
      readonly ownAhead: number;
    }
  | { readonly kind: 'loser'; readonly key: string; readonly origin: number }
  /** Purges tombstones, with a horizon that is behind or ahead of the clock. */
  | { readonly kind: 'purge'; readonly aheadMs: number };

type State = KeyState<null>;

interface Model {
  readonly rows: ReadonlySet<string>;
  readonly states: ReadonlyMap<string, State>;
  /** In the format `key request dot`. */
  readonly requests: ReadonlySet<string>;
}

interface VersionRow {
  readonly id: string;
  readonly epoch: string;
  readonly hlc: string;
  readonly origin: number;
  readonly counter: string;
  readonly clock: Clock;
  readonly seen: Clock | null;
  readonly deleted: boolean;
  readonly applied: boolean;
  readonly shard: number;
  readonly request: string | null;
  readonly crdt: unknown;
}

const me = 1 as NodeNumber;
const embedding = '[1,2,3]';

export class ModelledTable {
  readonly #client: pg.Client;
  readonly #name: string;
  #model: Model = { rows: new Set(), states: new Map(), requests: new Set() };
  #horizon: PurgeHorizon = noHorizon;
  /** Every dot of this node that a statement got, also in transactions that were rolled back. */
  readonly #dots = new Set<string>();
  /** The last counter that was used for another node. All other nodes share it, since counters only have to differ. */
  #counter = 0;
  /** The time of the open transaction. Null until its first write. */
  #transactionHlc: HlcValue | null = null;

  readonly #hasIncarnations: boolean;

  constructor(client: pg.Client, name: string, { hasIncarnations }: { readonly hasIncarnations: boolean }) {
    this.#client = client;
    this.#name = name;
    this.#hasIncarnations = hasIncarnations;
  }

  async take(step: Step): Promise<void> {
    switch (step.kind) {
      case 'transaction':
        return this.#transaction(step);
      case 'arrival':
        return this.#arrival(step);
      case 'loser':
        return this.#loser(step);
      case 'purge':
        return this.#purge(step);
    }
  }

  async #transaction(step: Step & { kind: 'transaction' }): Promise<void> {
    const { statements, ends, request } = step;
    const isSerializable = step.isSerializable && statements.every(({ kind }) => kind !== 'truncate');
    const before = this.#model;
    this.#transactionHlc = null;
    await this.#client.query(isSerializable ? 'begin isolation level serializable' : 'begin');
    if (request !== null)
      await this.#client.query(`select set_config('pgquorum.request', $1, true)`, [request]);
    for (const statement of statements) await this.#statement(statement, request);
    await this.#client.query(ends);
    if (ends === 'rollback') {
      this.#model = before;
      await this.#compare();
    }
  }

  async #statement(statement: Statement, request: string | null): Promise<void> {
    const planned = planOf(statement, this.#model.rows);
    const began = await this.#nowHlc();
    await this.#client.query(
      planned.text.replaceAll('docs', `public.${this.#name}`),
      planned.values as unknown[],
    );
    if (planned.touched.length > 0 || statement.kind === 'truncate')
      this.#transactionHlc ??= await this.#timeOfFirstWrite(began);
    const found = await this.#versions();
    const states = new Map(this.#model.states);
    const requests = new Set(this.#model.requests);
    for (const key of planned.touched) {
      const stored = found.get(key);
      if (stored === undefined) throw new Error(`${JSON.stringify(key)} was written and has no version`);
      const { state } = writeLocally<null>(states.get(key) ?? absentState, {
        node: me,
        now: this.#transactionHlc!,
        drawn: Number(stored.counter),
        deleted: !planned.rows.has(key),
        row: null,
        request,
        ...(this.#hasIncarnations ? { incarnations: 'new' } : {}),
        purgeHorizon: this.#horizon,
      });
      states.set(key, state);
      const dot = dotText(state.winner.version.dot);
      expect(this.#dots).not.toContain(dot);
      this.#dots.add(dot);
      if (request !== null) requests.add(`${key} ${request} ${dot}`);
    }
    this.#model = { rows: planned.rows, states, requests };
    await this.#compare();
  }

  /** Only the node knows when exactly it has read its clock, but that must have been during the statement. */
  async #timeOfFirstWrite(began: HlcValue): Promise<HlcValue> {
    const ended = await this.#nowHlc();
    const { rows } = await this.#client.query<{ hlc: string }>(
      `select current_setting('pgquorum.transaction_hlc') as hlc`,
    );
    const hlc = BigInt(rows[0]!.hlc) as HlcValue;
    expect(hlc).toBeGreaterThanOrEqual(began);
    expect(hlc).toBeLessThanOrEqual(ended);
    return hlc;
  }

  async #arrival(step: Step & { kind: 'arrival' }): Promise<void> {
    const state = this.#model.states.get(step.key);
    if (state?.winner == null) return;
    const counter = ++this.#counter;
    const own = (state.seen[me] ?? 0) + step.ownAhead;
    const version: Version = {
      epoch: BigInt(step.epoch) as Epoch,
      hlc: hlcFromMs(Date.now() + step.aheadMs),
      dot: { origin: step.origin as NodeNumber, counter },
      clock: { [step.origin]: counter },
      deleted: state.winner.version.deleted,
      request: null,
      crdt: state.winner.version.crdt,
    };
    const seen: Clock = { ...state.seen, [me]: own, [step.origin]: counter };
    await this.#client.query(
      `update pgquorum.version_${this.#name}
        set epoch = $2, hlc = $3, origin = $4, counter = $5, clock = $6, seen = $7, applied = true,
        request = null where id = $1`,
      [step.key, String(version.epoch), String(version.hlc), step.origin, counter, version.clock, seen],
    );
    this.#setState(step.key, { winner: { version, row: null }, seen, losers: state.losers });
    await this.#compare();
  }

  async #loser({ key, origin }: Step & { kind: 'loser' }): Promise<void> {
    const state = this.#model.states.get(key);
    if (state?.winner == null) return;
    const counter = ++this.#counter;
    const version: Version = {
      ...state.winner.version,
      hlc: 1n as HlcValue,
      dot: { origin: origin as NodeNumber, counter },
      clock: { [origin]: counter },
    };
    await this.#client.query(
      `insert into pgquorum.conflict (id, collection, key, key_texts, shard, kind, loser_epoch,
        loser_hlc, loser_origin, loser_counter, loser_clock, loser_deleted,
         winner_hlc, winner_origin, winner_counter, state, state_hlc, state_origin, decided_by, reason, applied)
       values (gen_random_uuid(), $1, $2, jsonb_build_array($2::text), 0, 'update-update', 0, 1, $3, $4, $5,
       false, 2, 1, 1, 'open', 2, 1, 'lww', 'test', true)`,
      [this.#name, key, origin, counter, version.clock],
    );
    const seen = join(state.seen, version.clock);
    await this.#client.query(`update pgquorum.version_${this.#name} set seen = $2 where id = $1`, [
      key,
      seen,
    ]);
    this.#setState(key, { ...state, seen, losers: [...state.losers, { version, row: null }] });
    await this.#compare();
  }

  async #purge({ aheadMs }: Step & { kind: 'purge' }): Promise<void> {
    // `last_value` is 1 even if nothing was drawn from the sequence yet.
    const reached = await this.#client.query<{ counter: string }>(
      'select case when is_called then last_value else 0 end::text as counter from pgquorum.dot',
    );
    // The horizon covers the whole shard. So it has higher counters than these keys, and a node (9) unknown to them.
    const clock = {
      [me]: Number(reached.rows[0]!.counter),
      2: this.#counter,
      3: this.#counter,
      4: this.#counter,
      9: 9,
    };
    this.#horizon = {
      clock: join(this.#horizon.clock, clock),
      hlc: [this.#horizon.hlc, hlcFromMs(Date.now() + aheadMs)].reduce((a, b) => (a > b ? a : b)),
    };
    await this.#client.query(
      `insert into pgquorum.horizon (collection, shard, hlc, clock) select $1, s, $2, $3 from generate_series(0, $4) s
       on conflict (collection, shard) do update set hlc = excluded.hlc, clock = excluded.clock`,
      [this.#name, String(this.#horizon.hlc), this.#horizon.clock, testDefinition.shards - 1],
    );
    const purged = [...this.#model.states].flatMap(([key, state]) =>
      isPurged(state, this.#horizon) ? [key] : [],
    );
    await this.#client.query(`delete from pgquorum.version_${this.#name} where id = any($1)`, [purged]);
    this.#model = {
      ...this.#model,
      states: new Map([...this.#model.states].filter(([key]) => !purged.includes(key))),
    };
    await this.#compare();
  }

  #setState(key: string, state: State): void {
    this.#model = { ...this.#model, states: new Map([...this.#model.states, [key, state]]) };
  }

  async #compare(): Promise<void> {
    const { rows, states, requests } = this.#model;
    const ids = await this.#client.query<{ id: string }>(`select id from public.${this.#name}`);
    expect(new Set(ids.rows.map(({ id }) => id))).toEqual(rows);
    expect(await this.#versions()).toEqual(
      new Map([...states].map(([key, state]) => [key, rowOf(key, state)])),
    );
    const open = await this.#client.query<{ loser: string }>(
      `select key || ' ' || loser_origin || '.' || loser_counter as loser
        from pgquorum.conflict where collection = $1 and state = 'open'`,
      [this.#name],
    );
    const losers = [...states].flatMap(([key, state]) =>
      state.losers.map(({ version }) => `${key} ${dotText(version.dot)}`),
    );
    expect(open.rows.map(({ loser }) => loser).toSorted()).toEqual(losers.toSorted());
    const remembered = await this.#client.query<{ one: string }>(
      `select key || ' ' || request || ' ' || origin || '.' || counter as one from pgquorum.request
        where collection = $1`,
      [this.#name],
    );
    expect(new Set(remembered.rows.map(({ one }) => one))).toEqual(requests);
  }

  async #versions(): Promise<Map<string, VersionRow>> {
    const { rows } = await this.#client.query<VersionRow>(
      `select id, epoch::text, hlc::text, origin, counter::text, clock, seen, deleted, applied, shard,
        request, crdt from pgquorum.version_${this.#name}`,
    );
    return new Map(rows.map((row) => [row.id, row]));
  }

  async #nowHlc(): Promise<HlcValue> {
    const { rows } = await this.#client.query<{ hlc: string }>('select pgquorum.now_hlc()::text as hlc');
    return BigInt(rows[0]!.hlc) as HlcValue;
  }
}

function rowOf(key: string, { winner, seen }: State): VersionRow {
  const { version } = winner!;
  const applied = version.dot.origin !== me;
  return {
    id: key,
    epoch: String(version.epoch),
    hlc: String(version.hlc),
    origin: version.dot.origin,
    counter: String(version.dot.counter),
    clock: version.clock,
    seen: applied || !sameClock(seen, version.clock) ? seen : null,
    deleted: version.deleted,
    applied,
    shard: shardOf(key, testDefinition),
    request: version.request,
    crdt: version.crdt,
  };
}

interface Planned {
  readonly text: string;
  readonly values: readonly unknown[];
  /** The keys that the statement writes. They get a new version. */
  readonly touched: readonly string[];
  /** The keys that have a row afterwards. */
  readonly rows: ReadonlySet<string>;
}

/** Predicts what a statement does to a table with these rows. */
function planOf(statement: Statement, rows: ReadonlySet<string>): Planned {
  switch (statement.kind) {
    case 'truncate':
      return { text: 'truncate docs', values: [], touched: [...rows], rows: new Set() };
    case 'rename': {
      const { from, to } = statement;
      // If the new key exists, the update would cause a unique violation, which ends the transaction.
      const moves = rows.has(from) && (from === to || !rows.has(to));
      return {
        text: `update docs set id = $2 where id = $1 and ($1 = $2 or not exists (select from docs where id = $2))`,
        values: [from, to],
        touched: moves ? [...new Set([from, to])] : [],
        rows: moves ? new Set([...without(rows, [from]), to]) : rows,
      };
    }
    default:
      return planOfKeys(statement, rows);
  }
}

function planOfKeys(
  { kind, keys }: Extract<Statement, { readonly keys: unknown }>,
  rows: ReadonlySet<string>,
): Planned {
  const values = [keys];
  const there = keys.filter((key) => rows.has(key));
  const absent = keys.filter((key) => !rows.has(key));
  const source = `select k, '${embedding}' from unnest($1::text[]) k`;
  switch (kind) {
    case 'insert':
      return {
        text: `insert into docs (id, embedding) ${source} on conflict do nothing`,
        values,
        touched: absent,
        rows: new Set([...rows, ...absent]),
      };
    case 'upsert':
      return {
        text: `insert into docs (id, embedding) ${source} on conflict (id) do update
          set embedding = excluded.embedding`,
        values,
        touched: keys,
        rows: new Set([...rows, ...keys]),
      };
    case 'update':
      return {
        text: `update docs set metadata = '{"n": 1}' where id = any($1::text[])`,
        values,
        touched: there,
        rows,
      };
    case 'delete':
      return {
        text: `delete from docs where id = any($1::text[])`,
        values,
        touched: there,
        rows: without(rows, there),
      };
    case 'merge':
      return {
        text:
          'merge into docs d using unnest($1::text[]) k on d.id = k when matched then delete when not matched ' +
          `then insert (id, embedding) values (k, '${embedding}')`,
        values,
        touched: keys,
        rows: new Set([...without(rows, there), ...absent]),
      };
  }
}

const without = (rows: ReadonlySet<string>, gone: readonly string[]): Set<string> =>
  new Set([...rows].filter((key) => !gone.includes(key)));

/**
 * The least that a write at QUORUM can cost: a server that parses single upserts, collects those of the moment, and
 * sends them with a version each to all nodes, in one statement. It answers when a majority has committed. There is no
 * change log, no check and no merge, so it would not survive a failure or a second writer.
 */
import type pg from 'pg';
import { arrayOf, textArray } from '#core/postgres/binary-array.ts';
import { vectorValue } from './rows.ts';

const upsertSql = `with written as (
    insert into public.bound (id, embedding, metadata)
    select u.id, u.embedding, '{}' from unnest($1::text[], $2::public.vector[]) u(id, embedding)
    on conflict (id) do update set embedding = excluded.embedding returning id)
  insert into public.bound_version as v (id, shard, counter, clock)
  select id, hashtext(id) & 63, 1, '{"1": 1}' from written
  on conflict (id) do update set counter = v.counter + 1`;

/** Gives a node the tables, with the rows and indexes that its collection `docs` has. */
export const boundTablesSql = `create table public.bound (like public.docs including storage including indexes);
  create table public.bound_version (id text collate "C" primary key, shard int, counter bigint, clock jsonb);
  create index on public.bound_version (shard, id);
  insert into public.bound select * from public.docs;
  insert into public.bound_version select id, hashtext(id) & 63, 1, '{"1": 1}' from public.docs`;

interface Waiting {
  readonly embedding: Buffer;
  readonly answers: PromiseWithResolvers<void>[];
}

export class Bound {
  readonly #pools: readonly pg.Pool[];
  readonly #vectorOid: number;
  #waiting = new Map<string, Waiting>();
  #isBusy = false;

  constructor(pools: readonly pg.Pool[], vectorOid: number) {
    this.#pools = pools;
    this.#vectorOid = vectorOid;
  }

  upsert(id: string, floats: Buffer): Promise<void> {
    const answer = Promise.withResolvers<void>();
    const answers = [...(this.#waiting.get(id)?.answers ?? []), answer];
    this.#waiting.set(id, { embedding: vectorValue(floats), answers });
    if (!this.#isBusy) void this.#sendAll();
    return answer.promise;
  }

  async #sendAll(): Promise<void> {
    this.#isBusy = true;
    while (this.#waiting.size > 0) {
      await new Promise(setImmediate);
      const group = this.#waiting;
      this.#waiting = new Map();
      await this.#send(group);
    }
    this.#isBusy = false;
  }

  async #send(group: ReadonlyMap<string, Waiting>): Promise<void> {
    const rows = [...group.values()];
    const embeddings = rows.map(({ embedding }) => embedding);
    const values = [textArray([...group.keys()]), arrayOf(this.#vectorOid, embeddings)];
    const answers = rows.flatMap((row) => row.answers);
    let commits = 0;
    const sendTo = async (pool: pg.Pool): Promise<void> => {
      await pool.query({ name: 'bound', text: upsertSql, values });
      if (++commits > this.#pools.length / 2) for (const { resolve } of answers) resolve();
    };
    await Promise.all(this.#pools.map(sendTo)).catch((cause: unknown) => {
      for (const { reject } of answers) reject(cause);
    });
  }
}

/**
 * A client in each region that uses the gateway: writes at all levels, reads, searches, counters, and work under a
 * lease. Most rows are written once and never again, so no later write can hide that one was lost.
 */
import { expect } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumError, type PgquorumClient, type WriteOptions } from '../../libs/client/index.ts';
import type { Choice } from '../fuzz/choice.ts';
import { Ledger } from '../guarantees/convergence/ledger.ts';
import { readFinal } from '../guarantees/convergence/states.ts';
import { Tallies, tallyKeys } from '../guarantees/mixed/tallies.ts';
import type { Level } from '../transactions/proof/load.ts';
import { pause } from './journal.ts';
import { regionNames, type Scene } from './scene.ts';

const dimension = 64;
const levels = ['one', 'quorum', 'all'] as const;
const hotKeys = 3;
const resource = 'soak';

interface Row {
  readonly collection: 'docs' | 'parts';
  readonly id: string;
  /** The marker of the last acknowledged write, and those of later ones without an answer. Null means no row. */
  markers: (string | null)[];
}

export class Vectors {
  readonly #scene: Scene;
  readonly #choice: Choice;
  readonly #rows: Row[] = [];
  /** Rows whose last write was acknowledged at quorum or all, and that nobody is writing. Later writes must win. */
  readonly #ordered: Row[] = [];
  /** The writes of the keys that all regions write. */
  readonly #ledger = new Ledger();
  readonly #tallies = new Tallies();
  #markers = 0;
  #newestEpoch = 0n;

  constructor(scene: Scene, choice: Choice) {
    this.#scene = scene;
    this.#choice = choice;
  }

  async prepare(): Promise<void> {
    const scene = this.#scene;
    await scene.create('docs', 'all nodes', { dimension, index: { type: 'hnsw' } });
    await scene.create('parts', 'three replicas', { dimension });
    await scene.create('hot', 'all nodes', { dimension });
    const crdt = { views: 'g-counter', stock: 'pn-counter', tags: 'or-set' } as const;
    await scene.create('tallies', 'all nodes', { conflicts: { strategy: 'crdt', crdt } });
    const counted = tallyKeys.map((id) => ({ id, embedding: [1, 2, 3] }));
    await eventually('the counters are everywhere', () =>
      scene.client().vectors.upsert('tallies', counted, { consistency: 'all' }),
    );
  }

  async run(signal: AbortSignal): Promise<void> {
    const { journal } = this.#scene;
    const loops = regionNames.flatMap((_, region) => {
      const client = this.#scene.client(region);
      return [
        ...levels.map((level) =>
          journal.repeat('a write', { everyMs: 6000, signal }, () => this.#write(client, level)),
        ),
        journal.repeat('a contended write', { everyMs: 6000, signal }, () => this.#contend(client)),
        journal.repeat('a read', { everyMs: 10_000, signal }, () => this.#read(client)),
        journal.repeat('a lease', { everyMs: 40_000, signal }, () => this.#lease(client, signal)),
      ];
    });
    await Promise.all([
      ...loops,
      journal.repeat('a counter', { everyMs: 8000, signal }, () => this.#count()),
    ]);
  }

  /** Call it when the replicas are equal. */
  async audit(): Promise<void> {
    const { servers } = this.#scene;
    const found = new Map<string, string>();
    for (const server of servers)
      for (const collection of ['docs', 'parts'])
        for (const [id, marker] of (await readFinal(server, collection)).rows) found.set(id, marker);
    const wrong = this.#rows
      .filter(({ id, markers }) => !markers.includes(found.get(id) ?? null))
      .map((row) => ({ ...row, found: found.get(row.id) }));
    const counters = await query<{ id: string; fields: { views: number; stock: number; tags: string[] } }>(
      servers[0]!,
      `select id, pgquorum.crdt_get('tallies', id) as fields from tallies`,
    );
    expect({
      rows: wrong.slice(0, 20),
      contended: this.#ledger.audit(await readFinal(servers[0]!, 'hot')).slice(0, 20),
      counters: this.#tallies.audit(new Map(counters.map(({ id, fields }) => [id, fields]))),
    }).toEqual({ rows: [], contended: [], counters: [] });
  }

  #item(id: string) {
    const embedding = Array.from({ length: dimension }, () => Math.random());
    return { id, embedding, metadata: { w: `w${(this.#markers += 1)}` } };
  }

  #newRow(): Row {
    const row = { collection: this.#choice.of(['docs', 'parts'] as const), id: `k${this.#rows.length}` };
    this.#rows.push({ ...row, markers: [null] });
    return this.#rows.at(-1)!;
  }

  #takeOrdered(): Row | undefined {
    return this.#ordered.length === 0
      ? undefined
      : this.#ordered.splice(this.#choice.below(this.#ordered.length), 1)[0];
  }

  async #write(client: PgquorumClient, consistency: Level): Promise<void> {
    const old = consistency !== 'one' && this.#choice.chance(40) ? this.#takeOrdered() : undefined;
    const row = old ?? this.#newRow();
    const { collection, id } = row;
    const item = this.#item(id);
    const kind = old === undefined ? 'upsert' : this.#choice.of(['upsert', 'patch', 'delete'] as const);
    const marker = kind === 'delete' ? null : item.metadata.w;
    row.markers.push(marker);
    const send = {
      upsert: () => upsert(client, collection, item, { consistency }),
      patch: () => client.vectors.patch(collection, id, { metadata: item.metadata }, { consistency }),
      delete: () => client.vectors.delete(collection, id, { consistency }),
    };
    if ((await this.#scene.journal.request<unknown>(`writes at ${consistency}`, send[kind])) === null) return;
    row.markers = [marker];
    if (consistency !== 'one' && marker !== null) this.#ordered.push(row);
  }

  async #contend(client: PgquorumClient): Promise<void> {
    const item = this.#item(`h${this.#choice.below(hotKeys)}`);
    const consistency = this.#choice.of(['one', 'one', 'quorum'] as const);
    const written = await this.#scene.journal.request('contended writes', () =>
      upsert(client, 'hot', item, { consistency }),
    );
    if (written === null) return;
    const { origin, counter } = written.version;
    const dot = `${this.#scene.numbers.get(origin)}.${counter}`;
    this.#ledger.add({ key: item.id, dot, deleted: false, marker: item.metadata.w });
  }

  /** A read at quorum must see a write at quorum, in whichever region that was made. */
  async #read(client: PgquorumClient): Promise<void> {
    const { journal } = this.#scene;
    const { embedding } = this.#item('');
    await journal.request('searches', () => client.vectors.search('docs', { embedding, k: 5 }));
    const row = this.#ordered.pop();
    if (row === undefined) return;
    const read = await journal.request('reads at quorum', () =>
      client.vectors.get(row.collection, row.id, { consistency: 'quorum' }),
    );
    if (read !== null)
      expect({ id: row.id, ...(read.metadata as object) }).toEqual({ id: row.id, w: row.markers[0] });
    this.#ordered.push(row);
  }

  /** Writes under the lease. Then it behaves badly, and writes under the lease of an earlier holder. */
  async #lease(client: PgquorumClient, signal: AbortSignal): Promise<void> {
    const { journal } = this.#scene;
    const before = this.#newestEpoch;
    const acquire = async () => {
      const outcome = await client.leases.acquire(resource, { waitMs: 10_000, ttlMs: 20_000 });
      if (outcome.kind === 'granted') return outcome;
      throw new PgquorumError({ code: 'lease_held', status: 409, detail: outcome.by.holder });
    };
    await using lease = await journal.request('leases', acquire, 'lease_held', 'lease_ttl_too_short');
    if (lease === null) return;
    const epoch = BigInt(lease.epoch);
    if (epoch <= before) throw new Error(`epoch ${epoch} was granted after ${before}`);
    if (epoch > this.#newestEpoch) this.#newestEpoch = epoch;
    if (!(await this.#fenced(client, 'writes under a lease', lease.epoch))) return;
    if (before > 0n && (await this.#fenced(client, 'writes under an old lease', String(before))))
      throw new Error(`a write with epoch ${before} was acknowledged after ${epoch} was granted`);
    await pause(4000, signal);
  }

  /** Returns whether the write was acknowledged. */
  async #fenced(client: PgquorumClient, kind: string, epoch: string): Promise<boolean> {
    const row = this.#newRow();
    const item = this.#item(row.id);
    row.markers.push(item.metadata.w);
    const send = () =>
      upsert(client, row.collection, item, { consistency: 'quorum', lease: { resource, epoch } });
    if ((await this.#scene.journal.request(kind, send, 'fenced')) === null) return false;
    row.markers = [item.metadata.w];
    return true;
  }

  /** The request is repeated through random gateways until it is acknowledged, and must count once. */
  async #count(): Promise<void> {
    await this.#tallies.patch(() => this.#choice.of(this.#scene.gateways).url, Math.random);
    this.#scene.journal.acknowledged('increments of counters');
  }
}

/** Throws the error of the item, if it has one. */
async function upsert(
  client: PgquorumClient,
  collection: string,
  item: Parameters<PgquorumClient['vectors']['upsert']>[1][number],
  options: WriteOptions,
) {
  const result = (await client.vectors.upsert(collection, [item], options)).results[0]!;
  if ('error' in result) throw new PgquorumError(result.error);
  return result;
}

/**
 * Keys that only one client writes at a time: at all levels, in all layouts, and under a lease. Most rows are written
 * once and never again, so no later write can hide that one was lost. Searches must find each row of a fixed set.
 */
import { expect } from '@jest/globals';
import {
  PgquorumError,
  type PgquorumClient,
  type VectorItem,
  type WriteOptions,
} from '../../../libs/client/index.ts';
import { hasCode, patient, surely, type Client, type Workload } from '../run.ts';
import type { Level } from './transactions.ts';

interface Row {
  readonly collection: string;
  readonly id: string;
  /**
   * The markers that the row may have: that of the last acknowledged write, and those of later writes with an unknown
   * outcome. A marker is a number that identifies a write. Null means no row.
   */
  markers: (number | null)[];
}

/** Upserts one item. Throws if the response has an error for the item. */
export async function upsert(
  api: PgquorumClient,
  collection: string,
  item: VectorItem,
  options: WriteOptions,
) {
  const answer = await api.vectors.upsert(collection, [item], options);
  const result = answer.results[0]!;
  if ('error' in result) throw new PgquorumError(result.error);
  return { ...result, token: answer.token };
}

const fixed = Array.from({ length: 40 }, (_, at) => ({
  id: `fixed ${at}`,
  embedding: [1, at, 3],
  metadata: { fixed: true },
}));

export const keys: Workload = async (run) => {
  const everywhere = await run.collection('everywhere');
  const parts = await run.collection('parts');
  const leased = await run.collection('leased');
  for (const collection of [everywhere, parts])
    await surely('the fixed rows are written', async () => {
      const { results } = await run
        .client()
        .api.vectors.upsert(collection, fixed, { ...patient, consistency: 'all' });
      for (const result of results) if ('error' in result) throw new PgquorumError(result.error);
    });
  const rows: Row[] = [];
  /**
   * Rows whose last write was acknowledged at QUORUM or ALL, and that no client is using now. The next write to such a
   * row must win.
   */
  const ordered: Row[] = [];
  let markers = 0;
  let newestEpoch = 0n;

  async function write(
    { api, choice }: Client,
    collections: string[],
    options: WriteOptions & { consistency: Level },
  ) {
    const isOrdered = options.consistency !== 'one';
    const at =
      isOrdered && choice.chance(50)
        ? ordered.findIndex((candidate) => collections.includes(candidate.collection))
        : -1;
    if (at < 0) rows.push({ collection: choice.of(collections), id: `key ${rows.length}`, markers: [null] });
    const row = at < 0 ? rows.at(-1)! : ordered.splice(at, 1)[0]!;
    const { collection, id } = row;
    const kind = at < 0 ? 'upsert' : choice.of(['upsert', 'patch', 'delete'] as const);
    const metadata = { marker: (markers += 1) };
    const marker = kind === 'delete' ? null : metadata.marker;
    row.markers.push(marker);
    if (kind === 'delete') await api.vectors.delete(collection, id, options);
    else if (kind === 'patch') await api.vectors.patch(collection, id, { metadata }, options);
    else await upsert(api, collection, { id, embedding: [choice.below(100), markers, 1], metadata }, options);
    row.markers = [marker];
    if (isOrdered && marker !== null) ordered.push(row);
    return true;
  }

  /** Acquires the lease. Then writes with the epoch of an earlier holder, which must be refused, and with its own. */
  async function underLease(client: Client): Promise<boolean> {
    const resource = 'keys';
    const before = newestEpoch;
    const isAccepted = (epoch: string) =>
      write(client, [everywhere, parts], { consistency: 'quorum', lease: { resource, epoch } }).catch(
        (cause) => {
          if (!hasCode(cause, 'fenced')) throw cause;
          return false;
        },
      );
    await using lease = await client.api.leases
      .acquire(resource, { waitMs: 5000, ttlMs: 10_000 })
      .catch((cause) => {
        if (!hasCode(cause, 'lease_ttl_too_short')) throw cause;
        return null;
      });
    if (lease?.kind !== 'granted') return false;
    expect(BigInt(lease.epoch)).toBeGreaterThan(before);
    if (BigInt(lease.epoch) > newestEpoch) newestEpoch = BigInt(lease.epoch);
    if (before > 0n && (await isAccepted(String(before))))
      throw new Error(`a write with epoch ${before} was acknowledged after ${lease.epoch} was granted`);
    return (await isAccepted(lease.epoch)) && before > 0n;
  }

  return {
    pauseMs: 1200,
    steps: {
      'writes at one': (client) => write(client, [everywhere, parts], { consistency: 'one' }),
      'writes at all': (client) => write(client, [everywhere, parts], { consistency: 'all' }),
      'writes at quorum': (client) => write(client, [everywhere, parts], { consistency: 'quorum' }),
      'writes of leased shards': (client) => write(client, [leased], { consistency: 'quorum' }),
      'writes under a lease': underLease,
      'reads at quorum': async ({ api }) => {
        const row = ordered.pop();
        if (row === undefined) return false;
        const { metadata } = await api.vectors.get(row.collection, row.id, { consistency: 'quorum' });
        expect({ ...row, markers: [(metadata as { marker: number }).marker] }).toEqual(row);
        ordered.push(row);
        return true;
      },
      searches: async ({ api }) => {
        const search = { embedding: [1, 1, 1], k: 2 * fixed.length, filter: { fixed: true }, exact: true };
        const { matches } = await api.vectors.search(parts, search);
        expect(matches.map(({ id }) => id).toSorted()).toEqual(fixed.map(({ id }) => id).toSorted());
        expect((await api.vectors.search(everywhere, { embedding: [1, 1, 1], k: 5 })).matches).toHaveLength(
          5,
        );
        return true;
      },
    },
    check: async () => {
      const found = new Map<string, number>();
      for (const collection of [everywhere, parts, leased]) {
        const sql = `select id, metadata -> 'marker' as marker from ${collection}`;
        for (const { id, marker } of (
          await run.cluster.everywhere<{ id: string; marker: number }>(sql)
        ).flat())
          found.set(id, marker);
      }
      const wrong = rows.filter(({ id, markers: allowed }) => !allowed.includes(found.get(id) ?? null));
      expect(wrong.slice(0, 20).map((row) => ({ ...row, found: found.get(row.id) }))).toEqual([]);
    },
  };
};

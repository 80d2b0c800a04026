/**
 * Reads the states of all keys of a collection, with which a stream from `snapshot` begins. Tombstones are included,
 * because an older write of a deleted row may still follow in the stream.
 *
 * Invariant: each page comes from a replica that has applied all commits before the barriers. The caller takes the
 * barriers after the position of the stream, so each write is in the snapshot, or in the stream, or in both.
 *
 * Nothing is held open between two pages. If a replica fails or lags, the page is read from another one.
 */
import type pg from 'pg';
import type { StatePlace, WriteChange } from '#core/model/changes/change.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { retry } from '#core/platform/loops.ts';
import type { Requester } from '#core/platform/requests/shares.ts';
import { deadlineIn, type Deadline } from '#core/postgres/deadline.ts';
import { requestError } from '#core/postgres/request-error.ts';
import { patiently } from '#core/postgres/session.pg.ts';
import { checkStillHeld, isReached, type ReplicaRouter } from '#core/quorum/index.pg.ts';
import { notYetVisible, type Token } from '#core/quorum/index.ts';
import { NodeSource } from '#core/replication/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';

export interface SnapshotPage {
  /** The node that was read. */
  readonly node: string;
  readonly states: readonly WriteChange[];
  /** Null after the last page. */
  readonly next: StatePlace | null;
}

export interface SnapshotRequest {
  /** Names the collection, and has a barrier of each node. */
  readonly token: Token;
  readonly signal: AbortSignal;
  readonly caller: Requester;
}

/** For one page, with its retries. It is shorter than the silence after which the clients connect again. */
const pageTimeoutMs = 30_000;
/** A page is what `NodeSource` reads ahead: up to twenty batches of these rows, and these bytes in all. */
const limit = { rows: 100, bytes: 8 * 1024 * 1024 };

/** Yields at least one page. */
export async function* readSnapshot(
  router: ReplicaRouter,
  { token, signal, caller }: SnapshotRequest,
): AsyncGenerator<SnapshotPage, void> {
  for (let next: StatePlace | null = { shard: 0, after: null }; next !== null;) {
    const place: StatePlace = next;
    const deadline = { ...deadlineIn(pageTimeoutMs, signal), caller };
    const page = await retry(() => pageOfAnyReplica(router, token, place, deadline), patiently(deadline));
    yield page;
    ({ next } = page);
  }
}

async function pageOfAnyReplica(
  router: ReplicaRouter,
  token: Token,
  place: StatePlace,
  deadline: Deadline,
): Promise<SnapshotPage> {
  const use = { collection: token.collection, access: 'read' } as const;
  let page: SnapshotPage | undefined;
  await router.run([{ shard: place.shard as ShardNumber }], {
    collection: await router.directory.get(token.collection, deadline),
    deadline,
    order: ({ shard }, { collection }) => router.replicasOf(collection, shard),
    work: async (node, _items, { collection }) => {
      const found = await node.read(use, deadline, async (client) =>
        (await isReached(client, collection, token, [])) ? readPage(client, collection, place) : null,
      );
      if (found === null) throw notYetVisible();
      page = { node: node.name, ...found };
      return [];
    },
    failed: (_items, cause) => {
      throw cause === null
        ? new PgquorumError('replicas_unavailable', `shard ${place.shard} has no available replica`)
        : requestError(cause, token.collection);
    },
  });
  return page!;
}

async function readPage(
  client: pg.PoolClient,
  collection: CollectionRow,
  place: StatePlace,
): Promise<Omit<SnapshotPage, 'node'>> {
  // Without a shard map, the node has all shards, and a page may span several.
  const lastShard = collection.map === undefined ? collection.table.shards - 1 : place.shard;
  const states: WriteChange[] = [];
  let next: StatePlace | null | undefined;
  const source = await NodeSource.open(client as pg.PoolClient & pg.Client, collection.name, {
    limit,
    stops: () => next !== undefined,
  });
  for await (const batch of source.from(place, lastShard)) {
    if (batch.unsendable.length > 0)
      throw new PgquorumError(
        'not_supported',
        `a row of ${collection.name} is too long for Postgres to send`,
      );
    states.push(...batch.changes.filter((change) => change.kind === 'write'));
    ({ next } = batch);
  }
  await checkStillHeld(client, collection, [place.shard]);
  const nextShard = lastShard + 1 < collection.table.shards ? { shard: lastShard + 1, after: null } : null;
  return { states, next: next ?? nextShard };
}

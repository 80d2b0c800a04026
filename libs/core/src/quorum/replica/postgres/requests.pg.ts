/** Looks up what a node remembers of idempotency keys. Lookups that wait together share a transaction. */
import type pg from 'pg';
import { hasAcknowledgedSql, recordColumnsSql } from '../../../changelog/index.pg.ts';
import type { Node } from '../../../nodes/index.pg.ts';
import type { CollectionTable } from '../../../tables/definition.ts';
import { statement } from '../../../tables/write-statements.ts';
import type { RequestRecord } from '../../../model/changes/change.ts';
import { hasCode, type PgquorumError } from '../../../platform/errors/error.ts';
import { textArray, uuidArray } from '../../../postgres/binary-array.ts';
import { isNodeFailure } from '../../../postgres/classify.ts';
import { remainingMs } from '../../../postgres/deadline.ts';
import { inOneAnswer } from '../../../postgres/driver/pipeline.pg.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { GroupQueue, lastDeadline, classifyGroupFailure, type Grouped } from '../group-queue.ts';
import type { Recalled, RequestQuery } from '../port.ts';
import { keyIdOf, type TryFence } from '../writes.ts';
import { lockRequests, run } from './write-rows.pg.ts';

/** One request's lookup. */
interface Lookup extends Grouped, RequestQuery {
  readonly read: (client: pg.PoolClient) => Promise<readonly unknown[]>;
}

type Answers = ReadonlyMap<string, Recalled<unknown>>;

const sessionsMax = 2;

export class RequestLookups {
  readonly #node: Node;
  readonly #queue: GroupQueue<Lookup, Answers>;

  constructor(node: Node) {
    this.#node = node;
    this.#queue = new GroupQueue({
      groupsMax: sessionsMax,
      aloneMax: sessionsMax,
      mayShare: () => true,
      runGroup: (group, lockTimeoutMs) =>
        node.run(lastDeadline(group), (client) => answer(client, group, lockTimeoutMs)),
      runAlone: (lookup, lockTimeoutMs) =>
        node.run(lookup.deadline, (client) => answer(client, [lookup], lockTimeoutMs)),
      classify: classifyGroupFailure,
      node,
    });
  }

  /**
   * `table` is the collection whose versions `read` needs. If its version table is locked, the lookup waits, because
   * this node may be the only one that knows the request.
   */
  async ask<R>(
    { request, deadline }: RequestQuery,
    table: CollectionTable | null,
    read: (client: pg.PoolClient) => Promise<readonly R[]>,
  ): Promise<Recalled<R>> {
    let busy: PgquorumError | undefined;
    const stop =
      table &&
      this.#node.locks.watch(
        { collection: table.collection, access: 'read versions' },
        (error) => (busy = error),
      );
    try {
      // `inDoubt` has nothing to do, because a lookup writes nothing.
      const lookup = { request, read, deadline, keys: [request.id], bytes: 0, inDoubt: () => undefined };
      return (await this.#queue.run(lookup)).get(request.id) as Recalled<R>;
    } catch (cause) {
      throw isNodeFailure(cause) || hasCode(cause, 'overloaded') ? cause : (busy ?? cause);
    } finally {
      stop?.();
    }
  }
}

const bodiesStatement = statement(
  `select r.request::text as request, r.body_hash from pgquorum.gateway_request r where r.request = any($1::uuid[])
   union select r.request::text, r.body_hash from pgquorum.request_record r where r.request = any($1::uuid[])`,
);

const beginStatement = statement(
  `select set_config('lock_timeout', $1, true), set_config('plan_cache_mode', 'force_generic_plan', true),
    (select ${hasAcknowledgedSql} from pgquorum.node n) as "isComplete"`,
);

/** Runs the lookups of a group in one transaction and one round trip. */
async function answer(
  client: pg.PoolClient,
  group: readonly Lookup[],
  lockTimeoutMs: number,
): Promise<Answers> {
  const requests = group.map(({ request }) => request);
  const [begun, bodies, ...recorded] = await inOneAnswer(client, () =>
    awaitAll([
      run<{ isComplete: boolean }>(client, beginStatement, [String(lockTimeoutMs)]),
      run<{ request: string; body_hash: string }>(client, bodiesStatement, [
        uuidArray(requests.map(keyIdOf)),
      ]),
      ...group.map(({ read }) => read(client)),
    ]),
  );
  const hashes = Map.groupBy(bodies.rows, (row) => row.request);
  const { isComplete } = begun.rows[0]!;
  return new Map(
    requests.map((request, at) => [
      request.id,
      {
        isComplete,
        bodyHashes: hashes.get(keyIdOf(request))?.map((row) => row.body_hash) ?? [],
        recorded: recorded[at]!,
      },
    ]),
  );
}

const fenceStatement = statement(
  `with fenced as (
     insert into pgquorum.request_fence (request, key, permit) select $1::uuid, unnest($2::text[]), $3::uuid
     on conflict (request, key) do update set permit = excluded.permit, at = excluded.at
   ) select u.id from unnest($2::text[]) u (id) where exists (select from pgquorum.request r
     where r.collection = $4 and r.key = u.id collate "C" and r.request = $1::uuid offset 0)`,
);

export async function fenceTries(
  client: pg.PoolClient,
  { request, deadline }: RequestQuery,
  { tryId, collection, ids }: TryFence,
): Promise<string[] | null> {
  const lockTimeoutMs = Math.max(1, Math.ceil(remainingMs(deadline)));
  const [begun, , written] = await inOneAnswer(client, () =>
    awaitAll([
      run<{ isComplete: boolean }>(client, beginStatement, [String(lockTimeoutMs)]),
      lockRequests(client, [request]),
      run<{ id: string }>(client, fenceStatement, [request.id, textArray(ids), tryId, collection]),
    ]),
  );
  return begun.rows[0]!.isComplete ? written.rows.map(({ id }) => id) : null;
}

const recordsStatement = statement(
  `select ${recordColumnsSql} from pgquorum.request_record r where r.request = $1 and r.body_hash = $2`,
);

/** The records of an idempotency key on one node. */
export const recordsOn = async (
  client: pg.PoolClient,
  { request, bodyHash }: Pick<RequestRecord, 'request' | 'bodyHash'>,
): Promise<RequestRecord[]> => (await run<RequestRecord>(client, recordsStatement, [request, bodyHash])).rows;

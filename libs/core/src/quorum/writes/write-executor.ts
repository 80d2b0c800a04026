/**
 * The entry point for all writes of a gateway or a job, except transactions. coordination.ts takes a request from its
 * checked items to its results. This file adds what only some kinds need: a delete is sent to a second node if the
 * first lacks the row, and keys that a request has left unchanged get a request record.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { requestError } from '../../postgres/request-error.ts';
import { encodeToken, joinTokens, type Token } from '../replica/token.ts';
import { type PatchItem, type KeyItem, type WriteItem, type UnchangedKey } from '../replica/writes.ts';
import { coordinate, errorOfFailedWrite } from './coordination.ts';
import { replicasOf } from './earlier-tries.ts';
import { GroupCommit } from './group-commit.ts';
import type { ParsedItem } from './item.ts';
import { patching } from './patches.ts';
import { recordTooLate, replicateRecord, storeRecord } from './records.ts';
import { identify, isNotFound, hashOf, type WriteContext, type ItemResult, type Written } from './request.ts';
import { upserting, deleting } from './row-writes.ts';
import type { Attempt, WriteKind, ExecutorParts } from './write-kind.ts';
import { writeOrder } from './write-order.ts';

export interface WriteResults {
  readonly results: ItemResult[];
  /** The token for all writes of the request. Null if no token can cover them all. */
  readonly token: Token | null;
}

/**
 * For keys that their coordinator lacks, finds a node that has each key. `unknown` has the errors of the keys that
 * could not be looked up.
 */
export type Locate = (missed: readonly ParsedItem<KeyItem>[]) => Promise<{
  readonly preferred: ReadonlyMap<string, string>;
  readonly unknown: readonly ItemResult[];
}>;

/** `records`: the written keys that need a request record (records.ts), with their versions. */
type Results = WriteResults & { readonly records: ReadonlyMap<string, UnchangedKey> };

export class WriteExecutor {
  readonly #parts: ExecutorParts;
  readonly #groups = new GroupCommit();
  readonly #counting = new Set<string>();

  constructor(parts: ExecutorParts) {
    this.#parts = parts;
  }

  upsert(context: WriteContext, parsed: readonly ParsedItem<WriteItem>[]): Promise<WriteResults> {
    return this.write(context, parsed, upserting);
  }

  patch(context: WriteContext, item: PatchItem): Promise<Written & { readonly token: string }> {
    return this.writeOne(context, item, patching);
  }

  /**
   * Deletes keys. Beyond ONE, a row may exist although its coordinator lacks it. The delete is then sent to a node that
   * has the row.
   */
  async remove(
    context: WriteContext,
    parsed: readonly ParsedItem<KeyItem>[],
    locate: Locate,
  ): Promise<WriteResults> {
    const attempt = this.#attempt(context);
    const first = await this.#coordinate(attempt, parsed, deleting);
    const missed = parsed.filter((_, at) => isNotFound(first.results[at]!));
    const { preferred, unknown } = await locate(missed);
    const elsewhere = missed.filter((parsedItem) => parsedItem.ok && preferred.has(parsedItem.item.id));
    const second = await this.#coordinate({ ...attempt, preferred }, elsewhere, deleting);
    const again = new Map([...unknown, ...second.results].map((result) => [result.id, result]));
    return this.#keepUnchanged(attempt, parsed, {
      records: new Map([...first.records, ...second.records]),
      results: first.results.map((result, at) => (parsed[at]!.ok ? again.get(result.id) : null) ?? result),
      token: joinTokens(first.token, second.token),
    });
  }

  async write<T extends KeyItem>(
    context: WriteContext,
    parsed: readonly ParsedItem<T>[],
    kind: WriteKind<T>,
  ): Promise<WriteResults> {
    const attempt = this.#attempt(context);
    return this.#keepUnchanged(attempt, parsed, await this.#coordinate(attempt, parsed, kind));
  }

  /** Writes one item. If the item fails, throws its error. */
  async writeOne<T extends KeyItem>(
    context: WriteContext,
    item: T,
    kind: WriteKind<T>,
  ): Promise<Written & { readonly token: string }> {
    const attempt = this.#attempt(context);
    const { results, token, records } = await coordinate(attempt, kind, [item]);
    let result = results.get(item.id)!;
    if (records.size > 0) {
      const kept = await this.#keepUnchanged(attempt, [{ ok: true, item }], {
        results: [result],
        token,
        records,
      });
      result = kept.results[0]!;
    }
    if ('error' in result) throw result.error;
    // The token of a single key always names its versions.
    return { ...result, token: encodeToken(token!) };
  }

  #attempt(context: WriteContext): Attempt {
    return {
      ...context,
      ...this.#parts,
      groups: this.#groups,
      counting: this.#counting,
      request: identify(context),
    };
  }

  async #coordinate<T extends KeyItem>(
    attempt: Attempt,
    parsed: readonly ParsedItem<T>[],
    kind: WriteKind<T>,
  ): Promise<Results> {
    const { promise, resolve } = Promise.withResolvers<void>();
    // No commit delay (commit-delay.ts) while a node with a long round trip is up: each group would take too long.
    const answered = this.#parts.router.nodes.full.some(({ isUp, isFar }) => isUp && isFar)
      ? undefined
      : promise;
    const items = parsed.flatMap((entry) => (entry.ok ? [entry.item] : []));
    const coordination = coordinate({ ...attempt, answered }, kind, items);
    const { results, token, records } = await coordination.finally(resolve);
    return {
      results: parsed.map((parsedItem) =>
        parsedItem.ok ? results.get(parsedItem.item.id)! : { id: parsedItem.id, error: parsedItem.error },
      ),
      token,
      records,
    };
  }

  /**
   * Stores a request record of the keys whose versions do not name this request, for example because there was nothing
   * to delete. Without that record, a repeat would write these keys, and undo their later writes.
   */
  async #keepUnchanged(
    attempt: Attempt,
    parsed: readonly ParsedItem<KeyItem>[],
    { results, token, records }: Results,
  ): Promise<WriteResults> {
    const { router, request, collection, deadline, level, keyed, onTimeout } = attempt;
    const isUnchanged = (result: ItemResult): boolean =>
      'error' in result ? isNotFound(result) : records.has(result.id);
    const items = parsed.flatMap((parsedItem, at) =>
      parsedItem.ok && isUnchanged(results[at]!) ? [parsedItem.item] : [],
    );
    if (keyed === null || items.length === 0) return { results, token };
    const content = JSON.stringify(items.map(({ id }) => records.get(id) ?? { id }));
    const name = hashOf('', content).toString('base64url');
    const keep = async (): Promise<PgquorumError | null> => {
      const record = {
        request: request.id,
        kind: 'unchanged',
        name,
        bodyHash: request.bodyHash!,
        content,
      } as const;
      const stored = await storeRecord(
        router.replicas,
        writeOrder(router, collection, items[0]!, attempt),
        deadline,
        record,
      );
      const sets = replicasOf(attempt, router.nodes, items);
      const reached = await replicateRecord(router.replicas, stored, { level, deadline, sets });
      return reached === level || onTimeout === 'degrade' ? null : recordTooLate(level);
    };
    const error = await keep().catch((cause: unknown) =>
      errorOfFailedWrite(attempt, requestError(cause), null),
    );
    if (error === null) return { results, token };
    const unrecorded = (result: ItemResult): ItemResult => {
      if ('error' in result) return { id: result.id, error };
      if (onTimeout === 'degrade') return { ...result, reached: 'one' };
      const detail = `the write is committed, but its idempotency key could not be stored: ${error.detail}`;
      return { id: result.id, error: new PgquorumError('write_outcome_unknown', detail, { cause: error }) };
    };
    return { results: results.map((result) => (isUnchanged(result) ? unrecorded(result) : result)), token };
  }
}

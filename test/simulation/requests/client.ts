/** The writes of a client, and the way in which it repeats them. */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { identify, type WriteContext, type ItemResult } from '#core/quorum/writes/request.ts';
import { hasDemand } from '#core/model/consistency.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { hasCode, hasRetryCode } from '#core/platform/errors/error.ts';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { decodeToken, type Token } from '#core/quorum/replica/token.ts';
import type { Gateway } from './cluster.ts';
import { itemOf, type History } from './history.ts';

export const metadataOf = (name: string): string => JSON.stringify({ last: name, [name]: true });

/** Sends one attempt of a request. */
export type Send = (
  gateway: Gateway,
  context: WriteContext,
) => Promise<{ readonly result: ItemResult; readonly token: Token | null }>;

/** The result of a batch is that of its worst item. */
export function upsert(ids: readonly string[], name: string): Send {
  return async ({ executor }, context) => {
    const items = ids.map((id) => ({
      ...itemOf(context.collection, id),
      embedding: null,
      metadata: metadataOf(name),
    }));
    const { results, token } = await executor.upsert(
      context,
      items.map((item) => ({ ok: true, item })),
    );
    return {
      result: results.find((result) => 'error' in result || result.reached !== undefined) ?? results[0]!,
      token,
    };
  };
}

export function remove(id: string): Send {
  return async ({ executor, reader }, context) => {
    const parsed = [{ ok: true, item: itemOf(context.collection, id) }] as const;
    const { results, token } = await executor.remove(context, parsed, (missed) =>
      reader.locate(context, missed),
    );
    return { result: results[0]!, token };
  };
}

export function patch(
  id: string,
  change: { metadata?: string; operations?: string; ifMatch?: string },
): Send {
  return async ({ executor }, context) => {
    const empty = { metadata: null, embedding: undefined, operations: null, ifMatch: null };
    const result = await executor.patch(
      { ...context, coordinator: 'primary' },
      { ...itemOf(context.collection, id), ...empty, ...change },
    );
    return { result, token: decodeToken(result.token) };
  };
}

/**
 * Repeats a request through any gateway until it has an answer, as the client library does. Some answers are lost on
 * their way to the client. `ended` is the time of the first acknowledgement at the requested level.
 */
export async function request(
  history: History,
  collection: CollectionRow,
  id: string,
  send: Send,
  level: Consistency = history.prng.chance(90) ? 'quorum' : 'all',
) {
  const idempotencyKey = history.newName();
  const onTimeout = history.prng.chance(20) ? 'degrade' : 'fail';
  const demand = history.drawDemand(collection);
  let ended = Infinity;
  for (let tries = 1; ; tries++) {
    const keyed = { principal: 'client', idempotencyKey, verb: 'write', body: id, isRetry: tries > 1 };
    const context = {
      collection,
      level,
      demand,
      keyed,
      deadline: deadlineIn(4000),
      onTimeout,
      coordinator: 'nearest',
    } as const;
    const gateway = history.oneOf(history.gateways);
    const name = `try ${tries} of ${identify(context).id} on ${id}`;
    history.say(`${gateway.name} begins ${name} at ${level}`);
    const { result, token } = await send(gateway, context).catch((error: unknown) => ({
      result: { error },
      token: null,
    }));
    history.say(
      `${name}: ${'error' in result ? String(result.error) : `${result.version.text} on ${result.acks.join()}`}`,
    );
    if ('reached' in result) {
      history.note('degraded');
      if (hasDemand(demand)) history.checkDurable(collection, { ...demand, level: 'one' }, token!);
    } else if (!('error' in result)) {
      history.checkDurable(collection, { ...demand, level }, token!);
      ended = Math.min(ended, monotonicMs());
      if (!history.prng.chance(35)) return { ended, tries, token };
      history.note('lost acknowledgement');
    } else if (hasCode(result.error, 'vector_not_found', 'version_mismatch'))
      return { ended, tries, token: null, refusal: result.error.code };
    else if (hasRetryCode(result.error)) history.note(result.error.code);
    else throw result.error;
    await sleep(history.prng.below(2500));
  }
}

/** Serves transactions. This file checks the rights for each operation; the transaction manager checks the rest. */
import { Controller, Inject } from '@nestjs/common';
import { api, type Input, type Result } from '../contract.ts';
import { deletesByFilter } from '../operations/transactions.ts';
import { Aliases } from '#core/ddl/index.pg.ts';
import { Relay } from '../protocol/relay.ts';
import { checkOperations, type CommitCall } from '../protocol/transactions.ts';
import { headOf, inOperation, plainOperation, type OperationResult } from '../protocol/operations.ts';
import { throwPlain } from '#core/rows/index.ts';
import type { Capability, Rights } from '#core/platform/access/rights.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import { valuesMaxOf } from '#core/platform/event-loop/bounded-json.ts';
import { isObject, valuesIn } from '#core/platform/requests/fields.ts';
import { ownerOf } from '#core/platform/requests/shares.ts';
import { denied } from '#host/gateway/access/guard.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import type { Abandon } from '#host/gateway/access/access.ts';

type Fields = Readonly<Record<string, unknown>>;

@Controller()
export class TransactionsController {
  constructor(
    @Inject(Aliases) private readonly aliases: Aliases,
    @Inject(Relay) private readonly transactions: Relay,
    @Inject(SETTINGS) private readonly settings: Settings,
  ) {}

  /** The deadline of a gRPC call limits this call, and not the transaction. */
  @Serves(api.beginTransaction)
  begin(input: Input<'beginTransaction'>, { principal, tenant }: Call): Promise<Result<'beginTransaction'>> {
    return this.transactions.begin({ ...input, principal: ownerOf(principal, tenant), tenant });
  }

  /** If this throws, the HTTP or gRPC layer calls `abandon`, which rolls the transaction back. */
  @Serves(api.executeInTransaction)
  async execute(input: Input<'executeInTransaction'>, call: Call): Promise<Result<'executeInTransaction'>> {
    const { transaction, timeoutMs, ...requested } = input;
    await this.#discover([requested], call);
    const operation = this.#allowed(requested, call.rights);
    await this.#checkSize([operation]);
    const result = await this.transactions
      .execute(transaction, operation, callOf({ timeoutMs }, call))
      .catch(throwPlain(call.tenant));
    return shown(result, operation, call.rights);
  }

  @Serves(api.commitTransaction)
  async commit(
    { transaction, ...options }: Input<'commitTransaction'>,
    call: Call,
  ): Promise<Result<'commitTransaction'>> {
    return this.#withAliases(
      await this.transactions.commit(transaction, callOf(options, call)).catch(throwPlain(call.tenant)),
    );
  }

  @Serves(api.rollbackTransaction)
  rollback({ transaction, ...options }: Input<'rollbackTransaction'>, call: Call): Promise<void> {
    return this.transactions.rollback(transaction, callOf(options, call));
  }

  @Serves(api.runTransaction)
  async run(
    { operations: requested, ...options }: Input<'runTransaction'>,
    call: Call,
  ): Promise<Result<'runTransaction'>> {
    const { rights, body } = call;
    checkOperations(requested);
    await this.#discover(requested, call);
    // Nothing is awaited here, so all operations see the aliases of one moment.
    const operations = requested.map((operation, at) => {
      try {
        return this.#allowed(operation, rights);
      } catch (cause) {
        throw inOperation(cause, at);
      }
    });
    // The idempotency check must use the collection names as the caller sent them, not the resolved aliases. A retry
    // then still matches after an alias was switched.
    const isRenamed = operations.some((operation, at) => operation !== requested[at]);
    await this.#checkSize(operations);
    await call.slot?.moveAside({ bytes: body?.length ?? 0, rows: operations.length }, call.signal);
    const { results, ...answer } = await this.transactions
      .run(operations, {
        ...callOf(options, call),
        body: body ?? (isRenamed ? Buffer.from(JSON.stringify(requested)) : undefined),
      })
      .catch(throwPlain(call.tenant));
    return {
      ...this.#withAliases(answer),
      results: results.map((result, at) => shown(result, operations[at]!, rights)),
    };
  }

  #discover(operations: readonly unknown[], { rights }: Call): Promise<void> {
    const names = operations.map((operation) => (isObject(operation) ? operation['collection'] : null));
    return this.aliases.discover(
      names.filter((name) => typeof name === 'string'),
      rights,
    );
  }

  /** Resolves the alias in the operation, if any, and checks the caller's rights. Throws `permission_denied`. */
  #allowed<T extends Fields>(operation: T, rights: Rights): T {
    const name = headOf(operation).collection;
    const collection = this.aliases.resolve(name);
    const missing = needsOf(operation).find((capability) => !rights.has(capability, collection));
    if (missing !== undefined) throw denied([missing], name);
    return collection === name ? operation : { ...operation, collection };
  }

  /** Also lists each collection's token under its aliases, because callers look it up by the name that they used. */
  #withAliases<T extends { readonly tokens: Readonly<Record<string, string>> }>(answer: T): T {
    const byAlias = Object.entries(answer.tokens).flatMap(([collection, token]) =>
      this.aliases.of(collection).map((alias) => [alias, token] as const),
    );
    return { ...answer, tokens: { ...answer.tokens, ...Object.fromEntries(byAlias) } };
  }

  async #checkSize(operations: readonly Fields[]): Promise<void> {
    const max = this.settings.batchItemsMax;
    const lists = operations.map(({ vectors, ids }) => vectors ?? ids);
    const count = lists.reduce((sum: number, list) => sum + (Array.isArray(list) ? list.length : 0), 0);
    if (count > max)
      throw new PgquorumError(
        'request_too_large',
        `the request has ${count} items, but can have at most ${max}`,
      );
    // A rough size limit. The exact size is checked only later, after the request may have been hashed or forwarded as
    // JSON, which is costly. One counted value is a number of an embedding, or 8 characters of base64. Each stands for
    // at least 4 bytes.
    const valuesMax = this.settings.wholeTransactionBytesMax / 4 + valuesMaxOf(this.settings);
    const pieces = operations.flatMap(({ vectors, ...rest }) => [rest, vectors].flat());
    let left = valuesMax;
    await mapInSlices(pieces, (piece) => (left -= valuesIn(piece, left, 8)));
    if (left < 0)
      throw new PgquorumError(
        'transaction_too_large',
        `the rows of a transaction may have ${this.settings.wholeTransactionBytesMax} bytes; nothing was written`,
      );
  }
}

/**
 * Rolls the transaction back after one of its operations was refused, so that a caller who ignores the error cannot
 * commit the other operations.
 */
export const abandon =
  (transactions: Relay): Abandon =>
  (transaction, { principal, rights }) =>
    transactions.rollback(transaction, { principal: ownerOf(principal, rights.tenant), onlyOpen: true });

const callOf = (
  options: Omit<CommitCall, 'principal'>,
  { principal, tenant, signal, timeoutMs }: Call,
): CommitCall => ({
  ...options,
  principal: ownerOf(principal, tenant),
  tenant,
  signal,
  timeoutMs: options.timeoutMs ?? timeoutMs,
});

/**
 * The capabilities that an operation needs. `check` reveals something about a row, so it needs the right to read.
 * Locking a row blocks other writers, so it needs the right to write.
 */
function needsOf(operation: Fields): Capability[] {
  const { op } = headOf(operation);
  const needs: Capability[] = [];
  if (op === 'get' || op === 'check') needs.push('vectors:read');
  if (op !== 'get' || operation['forUpdate'] === true) needs.push('vectors:write');
  return needs;
}

/**
 * A delete by filter returns the deleted ids only to callers who may read the collection. Others get just the count.
 */
const shown = (result: OperationResult, operation: Fields, rights: Rights) =>
  (deletesByFilter(operation) && !rights.has('vectors:read', String(operation['collection']))
    ? { count: result.count }
    : plainOperation(rights.tenant, result)) as Result<'executeInTransaction'>;

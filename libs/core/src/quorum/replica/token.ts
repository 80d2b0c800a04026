/**
 * The token that a write returns. A later read, on any gateway, can send it to ask for a result that includes the
 * write.
 *
 * For a small batch the token has the version of each key. For a large one it has the WAL positions of the nodes that
 * committed it. Users treat it as opaque. It is not signed: a forged token reveals nothing that the caller could not
 * read anyway, as long as it names only keys of the caller's tenant. Pure.
 */
import { z } from 'zod';
import { PgquorumError } from '../../platform/errors/error.ts';
import { isCount, valuesIn } from '../../platform/requests/fields.ts';
import type { Dot, NodeNumber } from '../../model/clocks/dot.ts';
import { isOfTenant } from '../../tables/tenants.ts';

export interface TokenWrite {
  /** Text of the key. */
  readonly id: string;
  readonly dot: Dot;
}

/** A WAL position of an origin, read some time after the write. It covers all earlier commits of that origin. */
export interface TokenPosition {
  readonly origin: NodeNumber;
  /** The end of the origin's WAL, as a decimal number. */
  readonly position: string;
  /**
   * The Raft index of the last cluster decision that changed the origin's edges. A node that has executed that
   * decision, and is no peer of the origin, need not wait for this position.
   */
  readonly index: number;
}

export interface Token {
  readonly collection: string;
  readonly writes: readonly TokenWrite[];
  readonly positions: readonly TokenPosition[];
}

/**
 * A token is sent in the query string of a GET, and the HTTP headers are limited to 16 KiB. So a batch above these
 * limits gets a token with WAL positions instead of keys.
 */
const tokenWritesMax = 50;
const tokenIdBytesMax = 4 * 1024;
const tokenLengthMax = 64 * 1024;
/** The most JSON values in a token. Enough for the longest lists that `shape` allows. */
const tokenValuesMax = 5000;

const number = z.int().min(0).max(32_767);
const counter = z.int().min(1);
const shape = z.strictObject({
  c: z.string().min(1).max(48),
  w: z
    .array(
      z.tuple([
        z
          .string()
          .min(1)
          .refine((id) => !id.includes('\0')),
        number,
        counter,
      ]),
    )
    .max(2 * tokenWritesMax)
    .default([]),
  p: z
    .array(z.tuple([number, z.string().refine(isCount), z.int().min(0)]))
    .max(1024)
    .default([]),
});

export function encodeToken({ collection, writes, positions }: Token): string {
  const value: z.input<typeof shape> = {
    c: collection,
    ...(writes.length === 0 ? {} : { w: writes.map(({ id, dot }) => [id, dot.origin, dot.counter]) }),
    ...(positions.length === 0
      ? {}
      : { p: positions.map(({ origin, position, index }) => [origin, position, index]) }),
  };
  return Buffer.from(JSON.stringify(value)).toString('base64url');
}

export function decodeToken(text: unknown): Token {
  const no = () => new PgquorumError('invalid_token', 'token: must be the token from the answer to a write');
  if (typeof text !== 'string' || text.length > tokenLengthMax || !/^[\w-]+$/.test(text)) throw no();
  let value: unknown;
  try {
    value = JSON.parse(Buffer.from(text, 'base64url').toString('utf8'));
  } catch {
    throw no();
  }
  if (valuesIn(value, tokenValuesMax) > tokenValuesMax) throw no();
  const parsed = shape.safeParse(value);
  if (!parsed.success) throw no();
  const { c, w, p } = parsed.data;
  return {
    collection: c,
    writes: w.map(([id, origin, count]) => ({ id, dot: { origin: origin as NodeNumber, counter: count } })),
    positions: p.map(([origin, position, index]) => ({ origin: origin as NodeNumber, position, index })),
  };
}

/** Whether a token can name the writes of these keys one by one. */
export const fitsInToken = (ids: readonly string[]): boolean =>
  ids.length <= tokenWritesMax && Buffer.byteLength(JSON.stringify(ids)) <= tokenIdBytesMax;

/**
 * Returns one token for the writes of both tokens. Null stands for writes that no token could name, so the result is
 * null if either argument is.
 */
export function joinTokens(a: Token | null, b: Token | null): Token | null {
  if (a === null || b === null) return null;
  const positions = new Map<NodeNumber, TokenPosition>();
  for (const position of [...a.positions, ...b.positions]) {
    const other = positions.get(position.origin);
    if (other === undefined || BigInt(position.position) > BigInt(other.position))
      positions.set(position.origin, position);
  }
  return {
    collection: a.collection,
    writes: [...a.writes, ...b.writes],
    positions: [...positions.values()],
  };
}

/** The encoded token that callers get. Null if the token is empty, or if no token could cover all writes. */
export const tokenText = (token: Token | null): string | null =>
  token === null || (token.writes.length === 0 && token.positions.length === 0) ? null : encodeToken(token);

/**
 * Refuses the token of another collection, whose versions say nothing about this one. A token from SQL (`*`) has only a
 * position, and is valid for every collection.
 */
export function checkTokenOf(token: Token, collection: string): void {
  if (token.collection !== collection && (token.collection !== '*' || token.writes.length > 0))
    throw new PgquorumError('invalid_token', `token: belongs to collection ${token.collection}`);
}

/**
 * Refuses a token with keys of other tenants. Otherwise a caller could learn which keys another tenant has, by watching
 * whether the read waits.
 */
export function checkTokenTenant(token: Token | null, tenant: string | null): void {
  if (token?.writes.some(({ id }) => !isOfTenant(tenant, id)) === true)
    throw new PgquorumError('invalid_token', 'token: belongs to another tenant');
}

/** The token's writes of the given keys. */
export const writesOf = (token: Token, ids: readonly string[]): readonly TokenWrite[] => {
  const wanted = new Set(ids);
  return token.writes.filter(({ id }) => wanted.has(id));
};

export const notYetVisible = (): PgquorumError =>
  new PgquorumError('not_yet_visible', 'no available node has the write that the token names');

/**
 * The interface of custom resolvers: what they are given, and what they may return.
 *
 * A resolver runs on one node only. Its result is written as a new version that has seen all competing ones. So a
 * resolver need not be deterministic: all nodes get the same result, whatever it does. Pure.
 */
import { createHash } from 'node:crypto';
import type { Version } from '../../model/versioning/version.ts';

export type JsonValue =
  null | boolean | number | string | readonly JsonValue[] | { readonly [name: string]: JsonValue };

export interface SideVersion {
  /** The number of the node that wrote this version. */
  readonly origin: number;
  /** 64-bit numbers are passed as texts. */
  readonly counter: string;
  readonly hlc: string;
  readonly clock: Readonly<Record<string, number>>;
  readonly deleted: boolean;
}

export interface ResolverSide {
  /** Values by column. Null if this side has deleted the key. */
  readonly row: Readonly<Record<string, JsonValue>> | null;
  readonly version: SideVersion;
}

export interface ResolverContext {
  readonly collection: string;
  readonly key: string;
  readonly shard: number;
  /** Id and kind of the conflict whose loser is `theirs`. */
  readonly conflict: string;
  readonly kind: string;
  /** The node on which the resolver runs. */
  readonly node: string;
}

/** `version` is a hash of the resolver's text, so it changes with the text. */
export interface Resolver {
  readonly name: string;
  readonly version: string;
  /** Throws a ResolverFailure if the resolver fails or does not answer in time. */
  resolve(ours: ResolverSide, theirs: ResolverSide, context: ResolverContext): Promise<unknown>;
}

/** The resolver has failed, not the database. The conflict stays open, with this reason. */
export class ResolverFailure extends Error {}

export interface ResolverName {
  readonly schema: string;
  readonly name: string;
}

/** Does not validate the name. It was checked with the conflict rules of its collection. */
export function parseResolverName(text: string): ResolverName {
  const rest = text.slice(text.indexOf(':') + 1);
  const dot = rest.indexOf('.');
  return { schema: rest.slice(0, dot), name: rest.slice(dot + 1) };
}

const versionDigits = 12;

export const resolverVersion = (text: string): string =>
  createHash('sha256').update(text).digest('hex').slice(0, versionDigits);

/** The value of `decided_by` in the conflict records that this resolver has resolved. */
export const decidedByResolver = (resolver: Pick<Resolver, 'name' | 'version'>): string =>
  `custom:${resolver.name}@${resolver.version}`;

export const sideVersion = (version: Version): SideVersion => ({
  origin: version.dot.origin,
  counter: String(version.dot.counter),
  hlc: String(version.hlc),
  clock: version.clock,
  deleted: version.deleted,
});

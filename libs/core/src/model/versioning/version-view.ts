/**
 * A version as the API shows it. 64-bit numbers are texts. The origin is shown by the name of the node, but the clock
 * uses node numbers, because a node may have had several of them. Pure.
 */
import type { Clock } from '../clocks/clock.ts';
import { dotText, type Dot, type NodeNumber } from '../clocks/dot.ts';

export interface VersionView {
  /** `<node number>.<counter>`, as in `ETag` and `If-Match`. */
  readonly text: string;
  readonly origin: string;
  readonly counter: string;
  /** Null in the answer to a repeated request whose write has been replaced since: only its dot is still known. */
  readonly hlc: string | null;
  readonly clock: Readonly<Record<string, string>> | null;
}

/** Columns of a version table, bigints as text. */
export interface VersionColumns {
  readonly hlc: string;
  readonly origin: number;
  readonly counter: string;
  readonly clock: Clock;
}

export type NameOfNode = (number: number) => string;

export const clockView = (clock: Clock): Record<string, string> =>
  Object.fromEntries(Object.entries(clock).map(([node, counter]) => [node, String(counter)]));

export const versionText = (origin: number, counter: string): string =>
  dotText({ origin, counter: Number(counter) });

/** The dot of a version, from the columns of a query result. */
export const dotOf = ({ origin, counter }: Pick<VersionColumns, 'origin' | 'counter'>): Dot => ({
  origin: origin as NodeNumber,
  counter: Number(counter),
});

/** Of a version that has been replaced, only the dot (origin and counter) is still known. */
export type KnownVersion = Pick<VersionColumns, 'origin' | 'counter'> & {
  readonly hlc?: string | null;
  readonly clock?: Clock | null;
};

export const versionView = (version: KnownVersion, nameOf: NameOfNode): VersionView => ({
  text: versionText(version.origin, version.counter),
  origin: nameOf(version.origin),
  counter: version.counter,
  hlc: version.hlc ?? null,
  clock: version.clock == null ? null : clockView(version.clock),
});

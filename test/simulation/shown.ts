/** Formats parts of the trace that a failure prints. */
import type { ConflictRecord, DataChange } from '#core/model/changes/change.ts';
import type { Version } from '#core/model/versioning/version.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import type { SimNode } from './node.ts';

/** The start of the simulated time. */
export const startMs = 1_000_000_000_000;

export const shortHlc = (version: Version): string =>
  `${Number((version.hlc as bigint) >> 16n) - startMs}:${(version.hlc as bigint) & 0xffffn}`;
export const shownOpen = (records: readonly ConflictRecord[]): string =>
  records.map((record) => dotText(record.loser.dot)).join(' ') || 'none';
export const shownWinner = (node: SimNode, key: string): string => {
  const stored = node.versions.get(key);
  return stored === undefined ? 'none' : dotText(stored.version.dot);
};
export function shownChange(change: DataChange): string {
  if (change.kind === 'conflict') return `record ${dotText(change.record.loser.dot)} ${change.record.state}`;
  const { version, base, delta, seen, losers } = change;
  const dots = [version, ...losers.map(({ loser }) => loser)].map(({ dot }) => dotText(dot)).join(' ');
  if (base?.seen !== undefined) return `operation on ${dots} up to ${JSON.stringify(seen)}`;
  if (base === undefined) return `whole state [${dots}]`;
  return delta === undefined ? dots : `${dots} as a delta of ${dotText(base!.dot)}`;
}

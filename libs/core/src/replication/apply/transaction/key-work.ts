/** The incoming changes of one key, its local version, and the plan made from both. Pure. */
import { keyText, type ConflictRecord, type WriteChange } from '../../../model/changes/change.ts';
import { advances } from '../../../model/changes/conflict-record.ts';
import type { Clock } from '../../../model/clocks/clock.ts';
import type { PurgeHorizon } from '../../../model/versioning/purge.ts';
import type { RememberedRequest } from '../../../model/versioning/merge.ts';
import { isKeyedRequest } from '../../../model/versioning/request-id.ts';
import type { Version } from '../../../model/versioning/version.ts';
import { sameDot, type Dot } from '../../../model/clocks/dot.ts';
import type { WritesPlan } from './plan-writes.ts';
import { hasFields } from '../../../model/columns/state.ts';

export interface KeyWork {
  readonly key: readonly string[];
  readonly shard: number;
  readonly writes: WriteChange[];
}

export interface LocalVersion {
  readonly version: Version;
  readonly seen: Clock;
  readonly seenText: string;
}

export interface Planned extends WritesPlan {
  readonly work: KeyWork;
  readonly local: LocalVersion | undefined;
  readonly horizon: PurgeHorizon;
  /** The winner is a merged version that this node has made, so it must be sent to other nodes. */
  readonly isOwn?: true;
}

/**
 * The gateway requests of incoming changes, which this node must remember too. These are the requests of the incoming
 * versions, and of writes that were overwritten before they left their node.
 */
export function requestsOf(
  writes: readonly (Pick<WriteChange, 'key' | 'version' | 'requests'> & {
    readonly losers: readonly Pick<ConflictRecord, 'loser'>[];
  })[],
): { key: string; write: RememberedRequest }[] {
  return writes.flatMap(({ key, version, losers, requests }) => {
    const versions = [version, ...losers.map((record) => record.loser)].filter(
      (candidate) => candidate.request !== null,
    );
    return [...versions.map(rememberedOf), ...requests].map((write) => ({ key: keyText(key), write }));
  });
}

/**
 * Whether the node must store a request of a key in pgquorum.request now. This is usually not needed for the request of
 * the current version: the version contains that request, and a trigger stores it when the version is replaced
 * (tables/install.ts).
 */
export const isKeptApart = ({ request, dot, clock }: RememberedRequest, current: Dot | undefined): boolean =>
  isKeyedRequest(request) || clock !== undefined || current === undefined || !sameDot(dot, current);

/**
 * What is remembered of a version's request. The clock is kept only for CRDT fields, which merge by their own rules.
 */
const rememberedOf = ({ request, dot, hlc, clock, crdt }: Version): RememberedRequest => ({
  request: request!,
  dot,
  hlc,
  ...(hasFields(crdt) && { clock }),
});

/** Keeps one record per id, the one with the most advanced state: one SQL statement cannot affect a row twice. */
export function mostAdvanced(records: readonly ConflictRecord[]): ConflictRecord[] {
  const byId = new Map<string, ConflictRecord>();
  for (const record of records) {
    const known = byId.get(record.id);
    if (known === undefined || advances(record, known)) byId.set(record.id, record);
  }
  return [...byId.values()];
}

/** A conflict record in the form of the API. Pure. */
import type { Clock } from '../../model/clocks/clock.ts';
import {
  clockView,
  versionText,
  versionView,
  type NameOfNode,
  type VersionColumns,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import type { ConflictJson } from '../../model/changes/conflict-record.ts';
import { plainId } from '../../tables/tenants.ts';
import { isObject } from '../../platform/requests/fields.ts';

export interface ConflictView {
  readonly id: string;
  readonly collection: string;
  readonly key: string;
  readonly shard: number;
  readonly kind: string;
  readonly state: string;
  readonly loser: {
    readonly version: VersionView;
    readonly deleted: boolean;
    /** Postgres's text for each column. Null if the losing write was a delete. */
    readonly row: unknown;
  };
  /** The winning version when the conflict was found. */
  readonly winner: {
    readonly text: string;
    readonly origin: string;
    readonly counter: string;
    readonly hlc: string;
    /** Only known while the key still has this version. */
    readonly clock: VersionView['clock'];
  };
  /** The current version of the key. Null if the node that was asked has never seen the key. */
  readonly current: {
    readonly version: VersionView;
    readonly deleted: boolean;
    readonly row?: unknown;
  } | null;
  /**
   * True if the losing row equals the current one, or is within the collection's `cosineTolerance` of it. Null if there
   * is nothing to compare.
   */
  readonly noise: boolean | null;
  readonly decidedBy: string;
  readonly reason: string;
  /** The last failure of the collection's custom resolver. Null if it has not failed. */
  readonly attempt: AttemptView | null;
  readonly foundAt: string;
  /** When and where the record last changed its state. */
  readonly stateAt: string;
  readonly stateHlc: string;
  readonly stateOrigin: string;
}

export interface StoredConflict {
  readonly record: ConflictJson;
  /** The time when the answering node found the conflict. */
  readonly foundAt: string;
}

export interface CurrentVersion extends VersionColumns {
  readonly deleted: boolean;
  readonly row?: unknown;
}

export interface Comparison {
  readonly noise: boolean | null;
  readonly current: CurrentVersion | null;
}

/** A failure of a custom resolver, and the node where it failed. */
export interface AttemptView {
  readonly at: string;
  readonly resolver: string;
  readonly version: string | null;
  readonly error: string;
  readonly tries: number;
  readonly node: string;
}

export interface Attempted {
  readonly attempt: AttemptView | null;
}

/** The part of a hybrid logical clock that is wall-clock time. */
const timeOf = (hlc: string): string => new Date(Number(BigInt(hlc) >> 16n)).toISOString();

export function conflictView(
  { record, foundAt, noise, current, attempt }: StoredConflict & Comparison & Attempted,
  nameOf: NameOfNode,
): ConflictView {
  const clock: Clock = record.loser_clock;
  const winner = versionText(record.winner_origin, record.winner_counter);
  const stands = current !== null && versionText(current.origin, current.counter) === winner;
  return {
    id: record.id,
    collection: record.collection,
    key: record.key,
    shard: record.shard,
    kind: record.kind,
    state: record.state,
    loser: {
      version: versionView(
        { hlc: record.loser_hlc, origin: record.loser_origin, counter: record.loser_counter, clock },
        nameOf,
      ),
      deleted: record.loser_deleted,
      row: record.loser_row,
    },
    winner: {
      text: winner,
      origin: nameOf(record.winner_origin),
      counter: record.winner_counter,
      hlc: record.winner_hlc,
      clock: stands ? clockView(current.clock) : null,
    },
    current:
      current === null
        ? null
        : {
            version: versionView(current, nameOf),
            deleted: current.deleted,
            ...(current.row !== undefined && { row: current.row }),
          },
    noise,
    decidedBy: record.decided_by,
    reason: record.reason,
    attempt,
    foundAt,
    stateAt: timeOf(record.state_hlc),
    stateHlc: record.state_hlc,
    stateOrigin: nameOf(record.state_origin),
  };
}

/**
 * Gives a conflict plain ids. The rows of an attached table stay unchanged, because their tenant is a separate column.
 */
export function plainConflict(tenant: string | null, view: ConflictView): ConflictView {
  if (tenant === null) return view;
  const { key, loser, current } = view;
  const id = plainId(tenant, key);
  const plain = <T extends { readonly row?: unknown }>(side: T): T =>
    isObject(side.row) && !key.startsWith('[') ? { ...side, row: { ...side.row, id } } : side;
  return { ...view, key: id, loser: plain(loser), current: current && plain(current) };
}

/**
 * The report of a node: all that status and health know about it. report.pg.ts reads it. Times are in ms since 1970 by
 * the clock of the database. WAL positions are in bytes. Pure.
 */
import type { ForeignKey } from '../../tables/foreign-keys.ts';
import type { NotedClash } from '../../replication/index.ts';
import type { MemberStatus, SchemaChanges } from '../../topology/index.ts';
import type { NodeState } from '../../nodes/index.pg.ts';
import type { BrokenIndex } from '../../tables/index-state.ts';
import type { ChangedTable } from '../../tables/changed-table.ts';
import type { ChildTable } from '../../tables/unversioned-writes.ts';
import type { StoredLimits } from '../../platform/bandwidth/limits.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import type { Demand } from '../../model/consistency.ts';
import type { ShardEntry } from '../../model/shards/entry.ts';
import type { InDoubtFacts } from './in-doubt.ts';
import type { LocalTableFacts } from '../../ddl/existing/local-tables.ts';
import type { Versions } from '../../nodes/versions/versions.ts';
import type { ConflictRules, PossibleCounter } from '../../tables/conflict-rules.ts';

/** The sections of the report besides `NodeFacts`. A witness has only `member`. */
export interface Report {
  readonly versions: Versions;
  /** Null if the database has no topology yet. */
  readonly member: MemberStatus | null;
  readonly details: NodeDetails;
  readonly placed: readonly PlacedFacts[];
  /** The node's unfinished jobs that change nodes or shards. */
  readonly jobs: readonly { readonly id: string; readonly kind: string }[];
}

/** The section for status, which replicators read all the time. */
export interface NodeFacts extends NodeState {
  /**
   * Why the node's identity is not confirmed. Null once its peers have confirmed that it is the database they remember.
   */
  readonly identity: string | null;
  readonly flushPosition: string | null;
  readonly heartbeatMs: number | null;
  /**
   * `dot` is the node's write counter, which each written row advances. `pulses` contains past heartbeats, oldest
   * first: [time in ms, write counter, WAL position].
   */
  readonly dot: number;
  readonly pulses: readonly (readonly [number, number, number])[];
  readonly sources: readonly {
    readonly origin: number;
    readonly log: string;
    readonly state: string;
    readonly slot: string | null;
    readonly problem: string | null;
    /** When the resync or the problem began. */
    readonly sinceMs?: number | null;
  }[];
  /** For each origin and log: how far this node is in the WAL of the origin, and the commit time there. */
  readonly progress: readonly {
    readonly origin: number;
    readonly log: string;
    readonly reached: number;
    readonly commitTimeMs: number | null;
    readonly changes: string;
  }[];
  /** Without invalidated slots. */
  readonly slots: readonly {
    readonly name: string;
    readonly active: boolean;
    /** Bytes of WAL that the server keeps because of the slot. */
    readonly kept: number | null;
  }[];
  readonly pauses: readonly {
    readonly origin: number;
    readonly collection: string;
    readonly code: string;
    readonly reason: string;
    readonly sqlstate?: string | null;
    readonly sinceMs?: number;
  }[];
  /** Parked changes by origin: how many (counted up to a limit), and the time of the oldest. */
  readonly parked: readonly { readonly origin: number; readonly count: number; readonly oldestMs: number }[];
  /** Vector indexes that find only some of their rows. */
  readonly brokenIndexes: readonly BrokenIndex[];
  /** Collections with rows that were written while the triggers were off. */
  readonly unversioned: readonly string[];
  readonly shards: number;
  /** Shards that the node is receiving, and shards that it is giving up. */
  readonly joiningShards: number;
  readonly leavingShards: number;
  /** Counted up to a limit. */
  readonly openConflicts: number;
  readonly deadLetters: number;
  readonly clashes?: number;
  readonly orphans?: number;
  /** Null if no transaction is in doubt. */
  readonly inDoubt?: InDoubtFacts | null;
  /** The bandwidth limits of the edges, as this node knows them. Null if they were never set. */
  readonly limits: StoredLimits | null;
  /**
   * The clocks of all nodes, as this node's replicator measured them at `atMs`: node number -> [offset, round trip].
   * Null if they were never measured.
   */
  readonly clocks: {
    readonly atMs: number;
    readonly found: Readonly<Record<string, readonly [number, number]>>;
  } | null;
}

/** One node's report about the writer. */
export interface WriterFacts {
  /** The Raft index of the last lease command that the node has applied. */
  readonly index: number;
  readonly holder: string | null;
  readonly heldMs: number | null;
  /** The holder has been open, and another node waits for the lease. */
  readonly isMoving: boolean | null;
  /** The failovers whose late transactions may not all be recorded. */
  readonly unknown: readonly { readonly node: string; readonly successor: string }[];
  /** The other fields are about the node that reports. */
  readonly isOpen: boolean | null;
  readonly problem: string | null;
  /** The last writer, if the node waits for it only because the operator has chosen that. */
  readonly awaited: string | null;
  readonly hasLateChange: boolean;
  /** The late transactions that the node has recorded, by their old writer. */
  readonly late: readonly {
    readonly node: string;
    readonly transactions: number;
    readonly sinceMs: number;
  }[];
}

/** One node's report about the writers of a leased collection. */
export interface LeasedFacts {
  readonly collection: string;
  readonly shards: number;
  /** The Raft index of the last lease command that the node has applied. */
  readonly index: number;
  readonly nowMs: number;
  /** `isAwaited`: another node waits for the lease, so the shard may be closed for its hand-over. */
  readonly leases: readonly {
    readonly shard: number;
    readonly holder: string;
    readonly since: string;
    readonly isAwaited: boolean;
  }[];
  /** The shards that this node writes. */
  readonly open: readonly number[];
}

/** Where the shards of a collection are, and what its writes need. */
export interface PlacedFacts {
  readonly collection: string;
  readonly revision: number;
  readonly shards: number;
  readonly consistency: Consistency | null;
  /** The defaults of its writes. */
  readonly demand?: Demand;
  readonly isReadOnly: boolean;
  /** Empty if every node holds every shard. */
  readonly map: readonly Pick<ShardEntry, 'shard' | 'epoch' | 'replicas' | 'next'>[];
}

export const lostWritesWindowMs = 300_000;

/** The writes of a collection that this node has found to be lost in the last `lostWritesWindowMs`. */
export interface LostWritesFacts {
  readonly collection: string;
  readonly isAccepted: boolean;
  /** For an attached table: its conflict rules, and the columns that could be counters. */
  readonly merging?: { readonly rules: ConflictRules; readonly possible: readonly PossibleCounter[] } | null;
  /** The time that the counts cover. It is shorter than the window if there are too many conflicts to count. */
  readonly spanMs: number;
  readonly counts: readonly (readonly [shard: number, origin: number, count: number])[];
}

/** For how long a failover or a resync is reported after it began. */
export const incidentWindowMs = 600_000;

export interface ResyncFacts {
  readonly origin: number;
  readonly reason: string;
  /** This node may have lost data that it had. */
  readonly wentBack: boolean;
}

/** The section that is read only when somebody asks for health. */
export interface NodeDetails {
  /** The collections whose writes ask for several copies or zones. */
  readonly demanding?: readonly PlacedFacts[];
  readonly isStandby: boolean;
  /** A commit waits for a synchronous standby. */
  readonly awaitsStandby?: boolean;
  /** The slots in synchronized_standby_slots that no standby reads. */
  readonly absentStandbys?: readonly string[];
  /** The resyncs into this node that run, or have begun in the last `incidentWindowMs`. */
  readonly resyncs?: readonly ResyncFacts[];
  /** The node has taken a new number in that time. */
  readonly isRenumbered?: boolean;
  /** The peers for which the node has a valid slot. */
  readonly slotsFor?: readonly string[];
  /** max_slot_wal_keep_size. Null if there is no limit. */
  readonly walKeptMaxBytes?: number | null;
  /** How far the node is prepared for pg_upgrade. */
  readonly preparation?: 'begun' | 'done' | null;
  /** The server has no free connection for an ordinary role. */
  readonly isFull?: boolean;
  /** The edges whose last recorded state (pgquorum.watched) is not `active`. */
  readonly watched: readonly {
    readonly origin: number;
    readonly target: number;
    readonly state: string;
    readonly sinceMs: number;
  }[];
  /** Collections for which the node cannot apply the latest change of the definition or the shard map. */
  readonly behind: readonly {
    readonly collection: string;
    readonly problem: string;
    readonly sinceMs: number;
  }[];
  /** Collections whose table was dropped, renamed or replaced on this node. */
  readonly changedTables?: readonly ChangedTable[];
  /** `problem` is null for a sequence that is near its end. */
  readonly sequences?: readonly { sequence: string; problem: string | null; sinceMs: number }[];
  /** Whether a schema was attached as a whole, or its changes are replicated. */
  readonly hasWholeSchema?: boolean;
  /**
   * The collections whose table was altered by hand, so that their counters or column groups no longer fit the table.
   */
  readonly unfitRules?: readonly { collection: string; reason: string }[];
  /** The columns of collections that name large objects, if the database has any. */
  readonly largeObjects?: readonly { collection: string; table: string; column: string }[];
  /** Whether the role whose schema changes are replicated owns a large object. */
  readonly ownsLargeObjects?: boolean;
  readonly children?: readonly ChildTable[];
  readonly local?: readonly LocalTableFacts[];
  /** Null until the cluster has needed a writer. */
  readonly writer?: WriterFacts | null;
  /** How many shards of each collection are being moved. */
  readonly moves?: readonly { readonly collection: string; readonly shards: number }[];
  readonly leased?: readonly LeasedFacts[];
  readonly lostWrites?: readonly LostWritesFacts[];
  readonly schemas?: {
    readonly setting: SchemaChanges | null;
    /** `problem` says why the replicator cannot build the index. It is null if a client's statement has failed. */
    readonly invalidIndexes: readonly { readonly name: string; readonly problem: string | null }[];
    /** The last schema change that has run on this node. */
    readonly number: number;
    /** Since when a migration keeps this node closed to writes. Null if the node is open. */
    readonly closedSinceMs: number | null;
    /** Whether `pgquorum migrate` runs with this node as the schema node. */
    readonly hasPermit: boolean;
  };
  readonly versions?: Versions;
  /** The oldest clash of each collection, and how many it has. */
  readonly clashes?: readonly (NotedClash & { readonly count: number })[];
  /** Foreign keys with rows whose parent is gone. */
  readonly orphans?: readonly (ForeignKey & { readonly rows: number; readonly sinceMs: number })[];
  /** The oldest dead letter that does not come from a clash. */
  readonly oldestDeadLetter: {
    readonly id: string;
    readonly sqlstate: string | null;
    readonly sinceMs: number;
  } | null;
  readonly withDeadLetters: readonly string[];
  /**
   * Differences that verifications found and did not repair. `inRows`: some rows differ although their versions do not
   * show it.
   */
  readonly differences: readonly {
    readonly collection: string;
    readonly keys: number;
    readonly inRows: boolean;
    readonly sinceMs: number;
  }[];
  /** Collection -> when rows were last written without its triggers. */
  readonly unversionedMs: Readonly<Record<string, number>>;
}

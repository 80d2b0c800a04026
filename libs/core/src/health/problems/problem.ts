/** The result of the health check: each problem says what is wrong, since when, why, and the next step. Pure. */
import { offered, type Action, type Advice } from '../../platform/errors/actions.ts';
import {
  type NodeIndexState,
  type EmbeddingState,
  type SearchMemoryState,
} from '../../tables/index-state.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import type { InDoubtSummary } from '../status/in-doubt.ts';
import type { LocalTable } from '../../ddl/existing/local-tables.ts';
import type { Upgrade } from '../../nodes/versions/versions.ts';

/** Each code names a kind of problem. The codes are stable, and docs/operating/monitoring.md explains each one. */
export const problemCodes = [
  'no_writable_node',
  'node_unreachable',
  'node_silent',
  'node_read_only',
  'node_disk_full',
  'node_commits_hang',
  'node_unfit',
  'node_cannot_join',
  'clock_drift',
  'too_few_voters',
  'no_leader',
  'member_waiting',
  'new_era',
  'topology_behind',
  'node_suspected',
  'node_declared_down',
  'node_returning',
  'kafka_unavailable',
  'log_moving',
  'edge_down',
  'edge_starting',
  'edge_lagging',
  'edge_resync',
  'changes_parked',
  'wal_over_budget',
  'late_schema_change',
  'late_transactions',
  'late_transactions_unknown',
  'writes_lost',
  'unique_clash',
  'rows_orphaned',
  'dead_letters',
  'nodes_differ',
  'collection_paused',
  'collection_behind',
  'demand_impossible',
  'no_writer',
  'shards_without_writer',
  'transaction_in_doubt',
  'sql_commits_wait',
  'sql_port_full',
  'jwks_unavailable',
  'login_failed',
  'secret_not_reloaded',
  'certificate_expires',
  'node_closed',
  'table_changed',
  'table_inherited',
  'local_rows',
  'views_outdated',
  'large_objects',
  'merge_unfit',
  'schemas_differ',
  'rows_unversioned',
  'index_broken',
  'index_failed',
  'index_invalid',
  'sql_needs_index',
  'search_memory_full',
  'codes_unreadable',
  'embedding_behind',
  'embedding_failed',
  'sequence_near_end',
  'sequence_unchecked',
  'backup_failed',
  'backup_overdue',
  'archive_behind',
  'archive_broken',
  'table_topic_behind',
  'table_topic_broken',
] as const;

/** The cause of a problem, as a code for programs. Several problems may have the same cause. */
export const causes = [
  'lock',
  'disk_full',
  'read_only',
  'commits_hang',
  'version',
  'clock',
  'permission',
  'connection',
  'no_replicator',
  'kafka',
  'other',
] as const;

export interface Explanation extends Advice {
  readonly cause: (typeof causes)[number];
  readonly why: string;
}

/** Extracts the explanation from a finding, so that another finding with the same cause can use it. */
export const explanationOf = ({ cause, why, next, actions }: Explanation): Explanation => ({
  cause,
  why,
  next,
  actions,
});

export interface HealthProblem extends Explanation {
  readonly code: (typeof problemCodes)[number];
  /** The node that has the problem. For an edge, the node that receives the changes. */
  readonly node?: string;
  /** For an edge, the node that the changes come from. */
  readonly origin?: string;
  readonly collection?: string;
  readonly what: string;
  readonly since: string;
  readonly actions: readonly Action[];
}

export const healthStatuses = ['healthy', 'degraded', 'unavailable'] as const;

/** Up to which time the changes are archived. */
export interface ArchiveStatus {
  readonly backup: string;
  /** The newest moment that can be restored, and its age. */
  readonly reachedAt: string;
  readonly lagMs: number;
  /** The archive has everything that any node had committed by this time. Absent while no such time is known. */
  readonly completeAt?: string | undefined;
  readonly completeLagMs?: number | undefined;
}

/** The compacted topic of a collection. libs/api/operations/status.ts describes the fields. */
export interface TableTopicState {
  readonly collection: string;
  readonly topic: string;
  readonly format: 'debezium' | 'debezium-schema';
  readonly partitions: number;
  readonly since: string;
  readonly state: 'starting' | 'comparing' | 'following' | 'waiting' | 'broken' | 'no_collection';
  readonly problem?: string | undefined;
  readonly publisher?: string | undefined;
  readonly sources: readonly string[];
  readonly waitingRows?: number | undefined;
  readonly lagMs?: number | undefined;
  readonly comparison?: { readonly cause: string; readonly dueForMs: number } | undefined;
  readonly lastComparison?:
    | {
        readonly cause: string;
        readonly endedAt: string;
        readonly tookMs: number;
        readonly differences: number;
      }
    | undefined;
}

/** The kinds of requests that can be unavailable. `current_reads`: reads succeed, but may return old rows. */
export const requestKinds = [
  'reads',
  'searches',
  'writes',
  'decisions',
  'schema_changes',
  'current_reads',
] as const;

/** Something that callers cannot do now. */
export interface Unavailable {
  readonly fails: readonly (typeof requestKinds)[number][];
  /** Empty if the whole cluster is affected. */
  readonly collections: readonly string[];
  /** The affected shards, which are the same in each collection. Absent unless reads or writes of collections fail. */
  readonly shards?: readonly number[] | undefined;
  /** The level at which writes fail. Absent if they fail at every level. */
  readonly consistency?: Consistency | undefined;
  readonly what: string;
}

/** The writes of one collection that have lost a conflict in the last minutes. */
export interface LostWrites {
  readonly collection: string;
  readonly count: number;
  readonly perMinute: number;
  /** True if the lost writes are few, or the collection accepts lost writes. Otherwise health reports a problem. */
  readonly tolerated: boolean;
}

export interface Health {
  readonly status: (typeof healthStatuses)[number];
  readonly healthyNodes: number;
  readonly totalNodes: number;
  /** The worst first. Absent if callers can do everything. */
  readonly unavailable?: readonly Unavailable[] | undefined;
  readonly problems: readonly HealthProblem[];
  /** Absent until the cluster has needed a writer. */
  readonly writer?: { readonly node: string | null; readonly open: boolean } | undefined;
  /** The highest count first. Absent if there are none. */
  readonly lostWrites?: readonly LostWrites[] | undefined;
  /** Absent if no node that answers has the archive of a whole backup. */
  readonly archive?: ArchiveStatus | undefined;
  /** Absent if no collection has one. */
  readonly tableTopics?: readonly TableTopicState[] | undefined;
  /** Absent if there is none. A transaction in doubt becomes a problem only after some time. */
  readonly transactionsInDoubt?: InDoubtSummary | undefined;
  /** The tables of attached schemas that are not replicated. Absent if there is none. */
  readonly localTables?: readonly LocalTable[] | undefined;
  /** The asynchronous indexes that lack their codes, or have a build or a problem. Absent if there is none. */
  readonly vectorIndexes?: readonly (NodeIndexState & { readonly collection: string })[] | undefined;
  /** The codes in the memory of the gateway that answers. Absent if it has not needed any lately. */
  readonly searchMemory?: SearchMemoryState | undefined;
  /** The nodes with rows that wait for their embedding, or have failed. Absent if there is none. */
  readonly embedding?:
    readonly (EmbeddingState & { readonly node: string; readonly collection: string })[] | undefined;
  /** Set during an upgrade, while a process supports a higher version than the cluster version. Not a problem. */
  readonly upgrade?: Upgrade | undefined;
  /** The shards whose move has begun, and has not ended. Absent if there is none. */
  readonly moves?: readonly { readonly collection: string; readonly shards: number }[] | undefined;
}

/** The work that a lock of another session may hold up. */
export type LockedWork = 'heartbeat' | 'apply' | 'parked' | 'topology' | 'index' | 'redo';

/** A problem whose start time and blocking lock are not filled in yet. */
export interface Finding extends Omit<HealthProblem, 'since' | 'actions'>, Advice {
  /** When the problem began. Undefined if no database has recorded that. */
  readonly sinceMs?: number | undefined;
  /** Distinguishes problems that have the same code, nodes and collection. */
  readonly object?: string;
  /**
   * Set if a lock on `node` may be the cause. If such a lock is found, the explanation is replaced by one that names
   * the lock's owner.
   */
  readonly mayWait?: LockedWork | undefined;
}

/**
 * Gives each finding its start time. If no database has recorded one, it is when this process first saw the finding.
 */
export class FirstSeen {
  #atMs: ReadonlyMap<string, number> = new Map();

  /** Forgets the findings that are gone. */
  date(findings: readonly Finding[], nowMs: number): HealthProblem[] {
    const atMs = new Map<string, number>();
    const problems = findings.map(
      ({ sinceMs, object, mayWait: _, what, cause, why, next, actions, ...about }) => {
        const key = JSON.stringify([about.code, about.node, about.origin, about.collection, object]);
        atMs.set(key, sinceMs ?? this.#atMs.get(key) ?? nowMs);
        const since = new Date(atMs.get(key)!).toISOString();
        return { ...about, what, since, cause, why, next, actions: offered(actions) };
      },
    );
    this.#atMs = atMs;
    return problems;
  }
}

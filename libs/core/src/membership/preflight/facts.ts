/** The facts that preflight reads from each database, and its findings. Pure. */
import type { ClockSample } from '../../model/clock-drift.ts';
import type { LogKind } from '../../model/names.ts';
import type { Pooler } from '../../postgres/pooler.pg.ts';

export type Severity =
  /** Replication does not run, or can lose data. */
  | 'error'
  /** Replication runs, but this causes trouble later. */
  | 'warning'
  /** Replication runs, and could run better. */
  | 'advice';

export interface Fix {
  /** Run the statements in this order, each one separately. */
  readonly statements: readonly string[];
  /**
   * `administrator` is the role that a provider gives out instead of a superuser. `owner` is the owner of the database,
   * and `role` is the role of pgquorum. For the `manager` of the server, the statement is `name = value`, not SQL.
   */
  readonly as: 'superuser' | 'administrator' | 'owner' | 'role' | 'manager';
  /** The server must be restarted afterwards. */
  readonly restart: boolean;
}

/** The setting of the server that a fix changes with `alter system`. */
export function settingChangedBy({ statements }: Fix): { name: string; value: string } | null {
  const [, name, value] = /^alter system set (\w+) = '(.*)'$/m.exec(statements.join('\n')) ?? [];
  return name === undefined ? null : { name, value: value! };
}

export interface Finding {
  readonly node: string;
  readonly check: string;
  readonly severity: Severity;
  readonly seen: string;
  readonly why: string;
  /** Null if no statement can fix the problem. Then `why` says what to do. */
  readonly fix: Fix | null;
}

export interface SettingFact {
  readonly value: string;
  /** Where the value was set. `alter system` does not change a value that was set for the role or the database. */
  readonly source: string;
}

export interface CollectionFact {
  readonly name: string;
  readonly schema: string;
  readonly table: string;
  /** pg_class.relreplident. */
  readonly identity: string;
  readonly owned: boolean;
  /** The number of rows, as the server estimates it (pg_class.reltuples). */
  readonly rows: number;
  /** How often the whole table was read since the last reset of the statistics. */
  readonly scans: number;
  /** The name of the metadata column. Null if there is none. */
  readonly metadata: string | null;
  readonly isAttached: boolean;
  readonly isMetadataIndexed: boolean;
  /**
   * Whether two-phase commit may be needed: the collection is leased or has a shard map, or transactions with locking
   * reads may have used it.
   */
  readonly hasTwoPhases: boolean;
  /** The triggers whose function's own text has NOTIFY or a temporary table. */
  readonly unpreparableTriggers: readonly string[];
}

/** A row of pgquorum.transaction_in_doubt. */
export interface DoubtFact {
  readonly id: string;
  readonly node: string;
  readonly state: 'undecided' | 'committing' | 'aborting' | 'redoing';
  readonly seconds: number;
}

/** The physical standbys that are connected to a server. */
export interface StandbyFacts {
  readonly count: number;
  /**
   * How many standbys read a slot, how many of these have hot_standby_feedback, and how many synchronize failover
   * slots.
   */
  readonly withSlot: number;
  readonly withFeedback: number;
  readonly synchronizing: number;
  /** The slots in synchronized_standby_slots that no standby reads. */
  readonly absent: readonly string[];
}

export type ProviderId = 'rds' | 'aurora' | 'cloudsql' | 'alloydb' | 'azure' | 'supabase' | 'neon';

export type ManagerId = 'patroni' | 'cloudnativepg';

export interface ServerFacts {
  readonly version: number;
  readonly settings: Readonly<Record<string, SettingFact>>;
  readonly inRecovery: boolean;
  readonly encoding: string;
  /** The default locale of the database, such as `de_DE.UTF-8` or `de-DE of ICU`. */
  readonly locale: string;
  readonly systemIdentifier: string;
  readonly databaseOid: string;
  readonly database: string;
  readonly databaseOwner: string;
  /** The owner of the schema public: the owner of the database, or another role. Null if there is no such schema. */
  readonly publicOwner: 'owner' | 'other' | null;
  /** Null unless the server belongs to a managed service. */
  readonly provider: ProviderId | null;
  /** Null unless a program writes the configuration of the server. `managedCluster` is its name for the server. */
  readonly manager: ManagerId | null;
  readonly managedCluster: string;
  readonly role: {
    readonly name: string;
    readonly superuser: boolean;
    /** The roles that were granted to this role, and are superusers or can become one. */
    readonly waysToSuperuser?: readonly string[];
    readonly connectionLimit: number;
  };
  /** What the role may do. Preflight finds this out by trying statements. */
  readonly may: {
    readonly replicate: boolean;
    readonly createInDatabase: boolean;
    readonly createInPublic: boolean;
    readonly createTemporary: boolean;
    readonly replicaRole: boolean;
    readonly readSettings: boolean;
    /** Signatures of the functions for replication origins that the role may not execute. */
    readonly originsRefused: readonly string[];
  };
  /** Objects in the schema pgquorum that belong to another role. */
  readonly foreignObjects: readonly { readonly kind: string; readonly name: string }[];
  /** Tables with vectors that are not collections, and whose owner the role may not act as. The names are quoted. */
  readonly foreignTables: readonly {
    readonly name: string;
    readonly owner: string;
    /** False if the owner can become a superuser, or is a member of pgquorum's role, as the creator of that role is. */
    readonly isOwnerGrantable: boolean;
  }[];
  readonly vector: {
    readonly installed: string | null;
    readonly available: string | null;
    /** One of the HNSW indexes outside the schema pgquorum. */
    readonly hnswIndex?: string | null;
  };
  /** The schema of the extension vector. Null if the extension is not created. */
  readonly vectorSchema: string | null;
  /** The slots of the whole server. `ours` belong to this cluster, and count as available to it. */
  readonly slots: { readonly used: number; readonly ours: number };
  readonly walSenders: { readonly used: number; readonly ours: number };
  readonly standbys: StandbyFacts;
  readonly origins: {
    /** The replication origins of the server that are not pgquorum's. */
    readonly others: number;
    /** Whether one of these origins may tag writes in this database. */
    readonly areForeign: boolean;
  };
  /** The number of open client connections that do not belong to pgquorum. */
  readonly connections: number;
  readonly initialized: {
    readonly cluster: string;
    readonly name: string;
    readonly log: string;
    /** The number of nodes whose changes this node reads. */
    readonly peers: number;
    /** The greatest replication factor. `all` if some collection needs all nodes, and null if there is none yet. */
    readonly factor: number | 'all' | null;
  } | null;
  readonly collections: readonly CollectionFact[];
  /** The transactions in doubt, oldest first. */
  readonly inDoubt: readonly DoubtFact[];
  /** Rights and locks of other roles. */
  readonly others: OthersFacts;
  /** Null if the data folder is not on this machine, or if the role may not see its path. */
  readonly disk: { readonly freeBytes: number; readonly totalBytes: number } | null;
}

export type Inspection =
  | {
      readonly name: string;
      readonly reached: true;
      readonly facts: ServerFacts;
      readonly pooler: Pooler;
      /** The session settings of pgquorum that do not take effect. */
      readonly lostSettings: readonly string[];
      /** Why a replication connection is not possible. Null if it is possible. */
      readonly replicationRefused: string | null;
      readonly clock: ClockSample | null;
    }
  | {
      readonly name: string;
      readonly reached: false;
      readonly lacksPassword?: boolean;
      readonly login: { readonly role: string; readonly database: string };
      readonly sqlstate: string | null;
      /** The error of the server. It contains at most the name of the role or the database. */
      readonly message: string;
    };

export interface PreflightNeeds {
  readonly cluster: string;
  readonly log: LogKind;
  readonly clockDriftMaxMs: number;
  /** The number of connections that one gateway may open to each node. */
  readonly connectionsPerNode: number;
  /** The number of transactions that may be open in one gateway. */
  readonly openTransactionsMax: number;
  /** The number of appliers of each edge. Default: 2. */
  readonly applyLanes?: number;
  /** The replication factor of new collections. Default: all nodes. */
  readonly replicationFactor?: number | undefined;
}

/** The settings that preflight reads. */
export const inspectedSettings = [
  'data_directory',
  'default_transaction_read_only',
  'fsync',
  'full_page_writes',
  'idle_replication_slot_timeout',
  'idle_session_timeout',
  'max_active_replication_origins',
  'max_connections',
  'max_parallel_maintenance_workers',
  'max_prepared_transactions',
  'max_replication_slots',
  'max_slot_wal_keep_size',
  'max_wal_senders',
  'max_worker_processes',
  'statement_timeout',
  'superuser_reserved_connections',
  'synchronized_standby_slots',
  'synchronous_commit',
  'synchronous_standby_names',
  'transaction_timeout',
  'wal_level',
] as const;

export interface OthersFacts {
  /**
   * Rights on the tables of collections. Roles that may act as the owner are left out. `role` is null if every role has
   * the right.
   */
  readonly grants: readonly {
    readonly role: string | null;
    readonly table: string;
    readonly right: string;
  }[];
  /** True if every role may create objects in the schema public. */
  readonly publicMayCreate: boolean;
  /** Sessions of other roles that hold an advisory lock for which a session of pgquorum waits. */
  readonly lockers: readonly { readonly pid: number; readonly role: string }[];
}

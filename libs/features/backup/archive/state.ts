/** Derives the state of the cluster's archives from the rows of pgquorum.archive. Pure. */
import { msSql } from '#core/postgres/expressions.ts';
import type { Received } from './received.ts';

/**
 * A row of pgquorum.archive, whose SQL comments explain the fields. Times are in ms since 1970, by the cluster's clock.
 */
export interface ArchiveFacts {
  readonly slot: string;
  readonly backup: string;
  readonly place: string;
  readonly reachedMs: number | null;
  readonly wholeMs: number | null;
  readonly untilMs: number | null;
  readonly nodes: readonly string[] | null;
  readonly inParts: boolean;
  readonly outdated: string | null;
  readonly ended: string | null;
  readonly error: string | null;
  readonly received: Received | null;
  /** Whether a process reads the slot. */
  readonly isRead: boolean;
  /** The WAL that the node has written after the last archived commit. Null without a slot. */
  readonly walBytes: number | null;
  readonly nowMs: number;
}

/** SQL: the fields of ArchiveFacts, from `archiveTablesSql`. */
export const archiveColumnsSql = `a.slot, a.backup, a.place, ${msSql('a.reached_at')} as "reachedMs",
  ${msSql('a.whole_at')} as "wholeMs", ${msSql('a.until_at')} as "untilMs", a.nodes, a.in_parts as "inParts",
  a.outdated, a.ended, a.error, a.received, coalesce(s.active, false) as "isRead",
  case when not pg_is_in_recovery() then (pg_current_wal_lsn() - s.confirmed_flush_lsn)::float8 end as "walBytes",
  ${msSql('clock_timestamp()')} - coalesce((select (h.received -> 'clockErrorMs')::float8 from pgquorum.heartbeat h
    where h.number = a.number), 0) as "nowMs"`;
export const archiveTablesSql = 'pgquorum.archive a left join pg_replication_slots s on s.slot_name = a.slot';

export const archiveFactsSql = `select ${archiveColumnsSql} from ${archiveTablesSql}`;

export interface NodeArchives {
  readonly name: string;
  /** Null if the node does not answer. */
  readonly archives: readonly ArchiveFacts[] | null;
}

export type NodeArchive = ArchiveFacts & { readonly node: string };

/** The archives of one backup, on all nodes that it has dumped. */
export interface BackupArchive {
  readonly backup: string;
  readonly parts: readonly NodeArchive[];
  /** The time of the backup's latest snapshot. Null while the backup is being made. */
  readonly wholeMs: number | null;
  /** Why the archive cannot continue, or null. */
  readonly broken: string | null;
  /** The nodes of the backup that do not answer. */
  readonly away: readonly string[];
}

/** Newest first. The ids of backups rise, whatever the clocks show. */
export function backupArchives(nodes: readonly NodeArchives[]): BackupArchive[] {
  const all = nodes.flatMap(({ name, archives }) =>
    (archives ?? []).map((archive) => ({ ...archive, node: name })),
  );
  return [...Map.groupBy(all, ({ backup }) => backup)]
    .toSorted(([a], [b]) => (a < b ? 1 : -1))
    .map(([backup, parts]) => {
      const whole = parts.find(({ wholeMs }) => wholeMs !== null);
      const absent = (whole?.nodes ?? []).filter((name) => !parts.some(({ node }) => node === name));
      const away = absent.filter((name) => nodes.find((node) => node.name === name)?.archives === null);
      const reasons = [
        ...parts.flatMap(({ node, ended }) => (ended === null ? [] : `on node ${node}, ${ended}`)),
        ...absent.flatMap((name) => (away.includes(name) ? [] : `node ${name} no longer has it`)),
      ];
      return { backup, parts, wholeMs: whole?.wholeMs ?? null, broken: reasons[0] ?? null, away };
    });
}

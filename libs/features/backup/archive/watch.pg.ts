/**
 * Watches the archives of all nodes for the backup schedule. It reports when archiving needs a new backup to continue.
 * When a newer archive has taken over, it sets the time at which the older archives end.
 */
import type pg from 'pg';
import { backoffMs } from '#core/platform/backoff.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isOutOfService } from '#core/postgres/classify.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Sessions } from '#core/postgres/sessions.pg.ts';
import { endArchive, overBudget } from './keeper.pg.ts';
import { archiveFactsSql, backupArchives, type BackupArchive, type NodeArchives } from './state.ts';
import { isInFuture } from '../format/backups.ts';

export interface WatchOptions {
  readonly nodes: readonly ClusterNode[];
  readonly sessions: Sessions<ClusterNode>;
  readonly settings: Pick<Settings, 'archiveWalBytesMax' | 'archiveIntervalMs' | 'failureTimeoutMs'>;
  readonly logger: Logger;
}

export interface ArchiveNeeds {
  /** Why a new backup must begin now, or null. */
  readonly newBackup: string | null;
  /** Set if only collections have changed, so that the new backup can be incremental: the backup to build on. */
  readonly base: string | undefined;
  /** The backups whose archive is still written. */
  readonly archiving: readonly string[];
}

interface Surveyed extends NodeArchives {
  /** It is joining, or is a learner. No backup dumps such a node. */
  readonly isLeftOut: boolean;
  /** True if the node has no recent heartbeat: its replicator is gone, or the node cannot write. */
  readonly isSilent: boolean;
  /** True if a backup must dump all nodes: a collection is leased, and transactions have used two-phase commit. */
  readonly needsAll: boolean;
}

/**
 * A restart of a node or a replicator must not cause a new backup. So an archive that has stalled causes a new backup
 * only after this many archive intervals.
 */
const patienceIntervals = 2;
const pauseMaxMs = 10 * 60_000;

const surveySql = `select n.joining_since is not null or n.learners ? n.name as "isLeftOut",
  not exists (select from pgquorum.heartbeat h where h.number = n.number
    and abs(extract(epoch from clock_timestamp() - h.at)) * 1000 < $1::float8) as "isSilent",
  exists (select from pgquorum.collection c, pgquorum.topology t
    where c.definition ->> 'writes' = 'leased' and t.transaction_index > 0) as "needsAll",
  (select coalesce(json_agg(found), '[]') from (${archiveFactsSql}) found) as archives from pgquorum.node n`;

export class ArchiveWatch {
  readonly #options: WatchOptions;
  /** A reason for a new backup that may go away by itself, and the time when it first appeared. */
  #awaited: { readonly reason: string; readonly sinceMs: number } | null = null;
  /**
   * Maps a node to the first backup that has not dumped it, although it should have. If the next backup lacks the node
   * too, the node cannot be dumped, and no further backup is requested for it.
   */
  #lacking = new Map<string, string>();
  /** The last backup that had to be replaced, and how many backups in a row had to be replaced. */
  #asked: { readonly backup: string | undefined; readonly atMs: number; readonly times: number } | null =
    null;

  constructor(options: WatchOptions) {
    this.#options = options;
  }

  async round(): Promise<ArchiveNeeds> {
    const nodes = await Promise.all(this.#options.nodes.map(({ name }) => this.#survey(name)));
    const all = backupArchives(nodes);
    await this.#handOver(all);
    await this.#limitUnread(all);
    return {
      newBackup: this.#notTooOften(this.#whyNewBackup(all[0], nodes), all[0]?.backup),
      base:
        all[0]?.broken === null && all[0].parts.some(({ outdated }) => outdated) ? all[0].backup : undefined,
      archiving: all.flatMap(({ backup, parts }) =>
        parts.some(({ ended }) => ended === null) ? backup : [],
      ),
    };
  }

  /**
   * Applies a backoff to new backups. If each new archive ends at once, the nodes would otherwise be dumped nonstop.
   */
  #notTooOften(reason: string | null, backup: string | undefined): string | null {
    if (reason === null) return null;
    const nowMs = monotonicMs();
    const last = this.#asked;
    if (last !== null && last.backup === backup) return reason;
    const times = last === null || nowMs - last.atMs > 2 * pauseMaxMs ? 0 : last.times;
    const firstMs = this.#options.settings.archiveIntervalMs / 4;
    if (times > 0 && nowMs - last!.atMs < backoffMs({ firstMs, maxMs: pauseMaxMs }, times - 1)) return null;
    this.#asked = { backup, atMs: nowMs, times: times + 1 };
    return reason;
  }

  #whyNewBackup(newest: BackupArchive | undefined, nodes: readonly Surveyed[]): string | null {
    const certain = newest && (newest.broken ?? newest.parts.find(({ outdated }) => outdated)?.outdated);
    if (certain) return certain;
    if (newest === undefined && nodes.every(({ archives }) => archives !== null))
      return 'no archive is running';
    const lacking = newest && this.#lackingNode(newest, nodes);
    if (lacking) return `node ${lacking} is not archived, but may hold shards`;
    const reason = whyStalled(newest, nodes);
    if (reason !== this.#awaited?.reason)
      this.#awaited = reason === null ? null : { reason, sinceMs: monotonicMs() };
    const patienceMs = patienceIntervals * this.#options.settings.archiveIntervalMs;
    return this.#awaited !== null && monotonicMs() - this.#awaited.sinceMs > patienceMs ? reason : null;
  }

  #lackingNode({ backup, parts, wholeMs }: BackupArchive, nodes: readonly Surveyed[]): string | undefined {
    if (wholeMs === null) return undefined;
    const needsAll = nodes.some((node) => node.needsAll);
    const dumped = parts.find((part) => part.inParts || (needsAll && part.nodes !== null))?.nodes;
    const lacking = nodes.filter(
      ({ name, isSilent, isLeftOut }) => !isSilent && !isLeftOut && dumped?.includes(name) === false,
    );
    this.#lacking = new Map(lacking.map(({ name }) => [name, this.#lacking.get(name) ?? backup]));
    return lacking.find(({ name }) => this.#lacking.get(name) === backup)?.name;
  }

  /**
   * Sets the end of older archives to the first restorable moment of the newer backup, so that every moment can be
   * restored from one of the backups.
   */
  async #handOver(all: readonly BackupArchive[]): Promise<void> {
    const at = all.findIndex(({ wholeMs, broken, away }) => wholeMs !== null && !broken && away.length === 0);
    if (at === -1) return;
    for (const { node, slot, untilMs } of all.slice(at + 1).flatMap(({ parts }) => parts))
      if (untilMs === null || (isInFuture(untilMs) && !isInFuture(all[at]!.wholeMs!)))
        await tryOnNode(this.#options.sessions, node, (client) =>
          client.query('update pgquorum.archive set until_at = $2 where slot = $1', [
            slot,
            new Date(all[at]!.wholeMs!),
          ]),
        );
  }

  /**
   * Ends archives whose replication slot has no reader and keeps too much WAL. The node's own replicator usually does
   * this, but it may be gone.
   */
  async #limitUnread(all: readonly BackupArchive[]): Promise<void> {
    const { settings, logger } = this.#options;
    for (const archive of all.flatMap(({ parts }) => parts)) {
      const reason = archive.isRead ? null : overBudget(archive, settings.archiveWalBytesMax);
      if (reason !== null)
        await tryOnNode(this.#options.sessions, archive.node, (client) =>
          endArchive(client, archive, reason, logger),
        );
    }
  }

  async #survey(name: string): Promise<Surveyed> {
    const found = await tryOnNode(this.#options.sessions, name, (client) =>
      client.query<Omit<Surveyed, 'name'>>(surveySql, [this.#options.settings.failureTimeoutMs]),
    );
    return { name, isLeftOut: false, isSilent: true, needsAll: false, archives: null, ...found?.rows[0] };
  }
}

/** Returns null if the node does not answer or cannot write. Such a node must not stop the schedule. */
export async function tryOnNode<T>(
  sessions: Sessions<ClusterNode>,
  node: string,
  work: (client: pg.Client) => Promise<T>,
): Promise<T | null> {
  try {
    return await work(await sessions.on(node));
  } catch (cause) {
    if (!isOutOfService(cause)) throw cause;
    await sessions.close(node);
    return null;
  }
}

/**
 * Returns why archiving may have stalled, or null. A failing target does not count, because a new backup would use the
 * same target.
 */
function whyStalled(newest: BackupArchive | undefined, nodes: readonly Surveyed[]): string | null {
  if (newest === undefined) return 'no node that answers has an archive';
  if (newest.parts.some(({ reachedMs }) => isInFuture(reachedMs ?? 0)))
    return `backup ${newest.backup} is dated in the future, because most clocks were wrong`;
  const archived = [...newest.away, ...newest.parts.map(({ node }) => node)];
  const silent = nodes.find(
    ({ name, isSilent, isLeftOut }) => (isSilent || isLeftOut) && archived.includes(name),
  );
  if (silent === undefined) return null;
  const why = silent.isSilent ? 'or its replicator is gone' : 'has become a learner';
  return `node ${silent.name} ${why}, with backup ${newest.backup}`;
}

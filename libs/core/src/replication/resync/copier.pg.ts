/**
 * Copies to a node what one of its edges has missed: the states of all keys of the origin, by collection and shard,
 * with tombstones, open losers and closed conflict records. States are merged, so nothing newer is overwritten and no
 * deleted row returns. If only single collections have missed changes, only those are copied
 * (missed-collections.pg.ts). A collection that cannot be copied does not delay the others.
 *
 * These rules keep it correct:
 * - Copying begins after the edge's new position was stored, so each write is copied or arrives by the log.
 * - The cursor is saved only after the copied keys are durable here. After a crash some keys are copied again, and none
 *   is skipped.
 * - A node that got a new node number, for example after a restore, has lost its latest writes. Its Kafka topic may
 *   hold some of them that the origin has not applied yet. The origin would never send these writes later, because a
 *   node does not forward changes that it has applied. So the node copies from an origin only after that origin has
 *   applied everything in the topic. It also takes back the lost writes that the origin has parked or refused.
 * - Collections are copied in the order of their names. A collection that is created meanwhile needs no copy: all its
 *   writes come after the edge's position.
 * - A joining node goes through the keys of every peer, so it does not depend on what a single peer has. But it copies
 *   from one peer at a time, and each peer sends only the states that the node lacks. So a row is sent once.
 * - Load is bounded: few batches are held at a time (replication/copy), and keys per second and the edge's bandwidth
 *   are limited.
 */
import type pg from 'pg';
import {
  copyRecords,
  finishResync,
  readSourceState,
  saveCursor,
  saveTotal,
  type Resync,
  type SourceId,
} from '../../changelog/index.pg.ts';
import { listCollections, readCollection } from '../../tables/catalog.pg.ts';
import { inVersions, keyColumnsSql, sameKeySql } from '../../tables/key-sql.ts';
import { appliedShards, filledShards } from '../../tables/shard-map.pg.ts';
import { versionTable } from '../../tables/trigger.ts';
import type { StatePlace } from '../../model/changes/change.ts';
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { pauseTogether, until } from '../../platform/loops.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { recordMissed } from '../apply/parking/parking.pg.ts';
import { runMissedSchemaChanges } from '../apply/schema/catch-up.pg.ts';
import { NodeCopy, type CopyStep } from '../copy/copy.pg.ts';
import { copySetAside } from '../copy/set-aside.pg.ts';
import { MissedCollections, ofCollection } from './missed-collections.pg.ts';
import { rangesToCopy } from './prepare-edge.ts';
import { hasFieldsSql } from '../../model/columns/state.ts';
import { dropPurged } from '../purging/drop-purged.pg.ts';

export interface CopierOptions {
  readonly cluster: string;
  readonly origin: ClusterNode;
  readonly target: ClusterNode;
  readonly log: 'wal' | 'kafka';
  /** The maximum number of keys per second. */
  readonly keysPerSecond: number;
  /** The bandwidth limits. The copier shares the limit of its edge with the change log. */
  readonly limiters: Limiters;
  readonly logger: Logger;
  /** With Kafka: resolves once the origin has applied everything that the target's own topic holds now. */
  readonly ownTopicApplied?: (signal: AbortSignal) => Promise<void>;
  /** Called once the copier watches its edge. */
  readonly onHealthy?: () => void;
  /** Called at every poll, with whether the edge is in a resync. */
  readonly onResync?: (resyncing: boolean) => void;
}

const pollEveryMs = 1000;
const answerWithinMs = 60_000;

/** Whether the target misses changes of the origin, or has no position in its log yet. */
const missesSql = ({ origin, log }: SourceId): string =>
  `(exists (select from pgquorum.source s where s.origin = ${origin} and s.log = '${log}' and s.state <> 'ready')
    or exists (select from pgquorum.pause p where p.origin = ${origin} and p.missed))`;

/** Runs until the signal aborts or something breaks. */
export async function runCopier(options: CopierOptions, signal: AbortSignal): Promise<void> {
  const { origin, target, log } = options;
  const id = { origin: origin.number as number, log };
  await using sessions = new Sessions([target], {
    application: `pgquorum resync ${origin.name} ${target.name}`,
    answerWithinMs,
  });
  await using checks = WorkChecks.on(target.address);
  const missed = new MissedCollections(origin, options.logger);
  try {
    options.onHealthy?.();
    while (!signal.aborted) {
      if (await checks.isAny(missesSql(id))) {
        const control = await sessions.on(target.name);
        const state = await readSourceState(control, id);
        options.onResync?.(state?.state === 'resync');
        if (
          state?.resync?.phase === 'copying' ||
          (state?.missed === true && (await missed.due(control)).length > 0)
        )
          await copyUnderLock({ ...options, missed }, id, control, signal);
      } else {
        options.onResync?.(false);
        await sessions.close();
      }
      await pauseTogether(pollEveryMs, signal);
    }
  } catch (cause) {
    if (!signal.aborted) throw cause;
  }
}

/** Copies under an advisory lock on the target, so that only one process copies for this edge at a time. */
async function copyUnderLock(
  options: CopierParts,
  id: SourceId,
  control: pg.Client,
  signal: AbortSignal,
): Promise<void> {
  const lock = await NodeLock.take(options.target.address, `copy ${id.log} ${id.origin}`, signal);
  if (lock === null) return;
  try {
    const state = await readSourceState(control, id);
    if (state?.resync?.phase === 'copying') await new Copier(options, id, control).run(state.resync, signal);
    else if (state?.state === 'ready') await new Copier(options, id, control).runMissed(signal);
  } finally {
    await lock.release();
  }
}

interface SourceCollection {
  readonly name: string;
  readonly shards: number;
}

/** One pass through the collections of the origin. */
interface Pass {
  readonly resync: Resync;
  readonly copy: NodeCopy;
  readonly isJoining: boolean;
}

type CopierParts = CopierOptions & { readonly missed: MissedCollections };

type Roles = Readonly<Record<'fromLearner' | 'toLearner', boolean>>;

const rolesSql = `select $1 in (select l.number from pgquorum.learner l) as "fromLearner",
  n.learners ? n.name as "toLearner" from pgquorum.node n`;

/** Saves the progress of a collection. Returns false if this copy is no longer needed. */
type SaveProgress = (step: CopyStep) => Promise<boolean>;

class Copier {
  readonly #options: CopierParts;
  readonly #id: SourceId;
  readonly #control: pg.Client;
  #copied = 0;

  constructor(options: CopierParts, id: SourceId, control: pg.Client) {
    this.#options = options;
    this.#id = id;
    this.#control = control;
  }

  async run(resync: Resync, signal: AbortSignal): Promise<void> {
    const { logger } = this.#options;
    const { fromLearner, toLearner } = (await this.#control.query<Roles>(rolesSql, [this.#id.origin]))
      .rows[0]!;
    // A learner may have rows that the full nodes have purged. Anti-entropy copies the writes that they lack.
    if (fromLearner) return void (await finishResync(this.#control, this.#id, resync.startedAt));

    const wentBack = await this.#wentBack();
    if (wentBack) await this.#options.ownTopicApplied?.(signal);
    await runMissedSchemaChanges({ ...this.#options, control: this.#control, signal });
    await using copy = await this.#open(signal);
    await copyRecords(copy.client, this.#control, signal);
    if (toLearner) await dropPurged({ client: this.#control, peers: [copy.client], logger, signal });
    if (wentBack) await this.#copySetAside(signal);
    if (!(await this.#copyAll(resync, copy, signal))) return;
    const republished = await republishFormer(this.#control, signal);
    if (republished > 0)
      logger.info(
        { keys: republished },
        'sending the other nodes the changes that this node had lost and has received again',
      );
    failpoint('resync-copied');
    if (await finishResync(this.#control, this.#id, resync.startedAt))
      logger.info({ reason: resync.reason, copied: this.#copied }, 'resync finished');
  }

  /** Copies the parked changes and dead letters of retired node numbers, which no change log brings any more. */
  async #copySetAside(signal: AbortSignal): Promise<void> {
    const { origin, target } = this.#options;
    const { rows } = await this.#control.query<{ number: number }>(
      'select number from pgquorum.member where not retired',
    );
    const except = rows.map(({ number }) => number);
    await copySetAside({ ...this.#options, sources: [origin], targets: [target], except, signal });
  }

  /** Copies only the collections that have missed changes. */
  async runMissed(signal: AbortSignal): Promise<void> {
    await using copy = await this.#open(signal);
    await this.#copyMissed(copy, signal);
  }

  /** States that cannot be sent, or that the target cannot store, become dead letters, as with the change log. */
  #open(signal: AbortSignal): Promise<NodeCopy> {
    const { origin: source, log } = this.#options;
    return NodeCopy.open({ ...this.#options, source, signal, keeps: { kind: 'all', log } });
  }

  /** Returns false if this resync was ended or restarted by somebody else. */
  async #copyAll(resync: Resync, copy: NodeCopy, signal: AbortSignal): Promise<boolean> {
    const { startedAt } = resync;
    const joining = await this.#control.query('select from pgquorum.node where joining_since is not null');
    const isJoining = joining.rows.length > 0;
    const collections = await this.#collections(copy.client);
    // With this lock, a joining node copies from one peer at a time. That only saves bytes: copies that overlap are
    // correct too.
    const turn = isJoining ? await NodeLock.take(this.#options.target.address, 'fill', signal) : null;
    try {
      signal.throwIfAborted();
      if (!(await this.#copyEach(collections, { resync, copy, isJoining }, signal))) return false;
    } finally {
      await turn?.release();
    }
    const copyMissed = async () => {
      await this.#copyMissed(copy, signal);
      const state = await readSourceState(this.#control, this.#id);
      if (state?.resync?.startedAt !== startedAt) return 'replaced';
      return state.missed ? null : 'done';
    };
    return (await until(copyMissed, { everyMs: pollEveryMs, signal })) === 'done';
  }

  async #copyEach(
    collections: readonly SourceCollection[],
    { resync: { cursor, startedAt }, copy, isJoining }: Pass,
    signal: AbortSignal,
  ): Promise<boolean> {
    for (const { name, shards } of collections) {
      if (cursor !== null && name < cursor.collection) continue;
      const from = cursor?.collection === name ? cursor : { shard: 0, after: null };
      const reached: SaveProgress = ({ next, read, skipped, written, refused }) => {
        const at = { collection: name, ...(next ?? { shard: shards, after: null }) };
        const copied = { read: read + skipped, written, refused: refused.length };
        return saveCursor(this.#control, this.#id, { startedAt, cursor: at, copied });
      };
      try {
        const steps = this.#shared(copy, name, from, isJoining ? this.#control : undefined);
        if (!(await this.#copyCollection(steps, reached))) return false;
      } catch (cause) {
        const { reason } = ofCollection(cause, signal);
        await recordMissed(this.#control, { collection: name, origin: this.#id.origin, reason });
      }
    }
    return true;
  }

  /**
   * Copies the shards that the target holds. If the target gets another shard later, the move of that shard copies it.
   */
  async *#shared(
    copy: NodeCopy,
    name: string,
    from: StatePlace,
    lackedBy?: pg.Client,
  ): AsyncGenerator<CopyStep> {
    const collection = await readCollection(this.#control, name);
    if (collection?.map === undefined) return yield* copy.from(name, from, { lackedBy });
    const { shards = [] } =
      (await appliedShards(this.#control)).find((applied) => applied.collection === name) ?? {};
    const filled = (await filledShards(copy.client, collection.table)).filter((shard) => shard >= from.shard);
    for (const [first, lastShard] of rangesToCopy(filled, shards)) {
      const start = first === from.shard ? from : { shard: first, after: null };
      for await (const step of copy.from(name, start, { lastShard, lackedBy }))
        yield { ...step, next: step.next ?? { shard: lastShard + 1, after: null } };
    }
  }

  #copyMissed(copy: NodeCopy, signal: AbortSignal): Promise<void> {
    return this.#options.missed.copy(
      { control: this.#control, source: copy.client },
      async (collection, from, keep) => {
        await this.#copyCollection(this.#shared(copy, collection, from), async ({ next }) => {
          if (next !== null) await keep(next);
          return true;
        });
      },
      signal,
    );
  }

  /**
   * Whether the target had another node number before. A node that joins under the name of a removed one does not
   * count: it has lost nothing.
   */
  async #wentBack(): Promise<boolean> {
    const { rows } = await this.#control.query(
      'select from pgquorum.member m, pgquorum.node n where m.name = n.name and m.retired and m.number <> n.number ' +
        'and n.joining_since is null',
    );
    return rows.length > 0;
  }

  /** Returns false if this copy is no longer needed. */
  async #copyCollection(steps: AsyncIterable<CopyStep>, reached: SaveProgress): Promise<boolean> {
    for await (const step of steps) {
      if (step.read > 0) failpoint('resync-chunk-merged');
      if (!(await reached(step))) return false;
      if (step.read > 0) failpoint('resync-cursor-saved');
      this.#copied += step.read;
    }
    return true;
  }

  /** Returns the source's collections, sorted by the bytes of their names, so that `<` in JavaScript agrees. */
  async #collections(source: pg.Client): Promise<readonly SourceCollection[]> {
    const { rows } = await source.query<SourceCollection & { keys: number }>(
      `select c.name, c.shards, greatest(0, k.reltuples)::float8 as keys from pgquorum.collection c
       left join pg_class k on k.relname = 'version_' || c.name and k.relnamespace = 'pgquorum'::regnamespace
       order by c.name collate "C"`,
    );
    const keys = rows.reduce((sum, row) => sum + row.keys, 0);
    await saveTotal(this.#control, this.#id, Math.round(keys));
    return rows;
  }
}

/*
 * Publishes again the writes that a node had lost and got back by copying. The node made them under its former node
 * numbers. They are published like new writes of this node, because some nodes may never have received them and nobody
 * else would send them.
 *
 * `republishFormer` processes one shard at a time, and locks versions in key order, as users' statements do.
 */

/** Returns the number of keys that were published again. */
async function republishFormer(client: pg.Client, signal: AbortSignal): Promise<number> {
  const { rows } = await client.query<{ number: number }>(
    'select m.number from pgquorum.member m, pgquorum.node n where m.name = n.name and m.retired and m.number <> ' +
      'n.number',
  );
  const former = rows.map((row) => row.number);
  if (former.length === 0) return 0;
  let keysOut = 0;
  for (const { table } of await listCollections(client)) {
    const version = versionTable(table);
    const keys = keyColumnsSql(inVersions(table), 'v.');
    const same = sameKeySql(inVersions(table), 'v', 'l');
    for (let shard = 0; shard < table.shards; shard += 1) {
      signal.throwIfAborted();
      // Operations on CRDT fields do not change a version's origin, so all versions with such fields are published.
      const out = await client.query(
        `with l as materialized (select ${keys} from ${version} v where v.shard = $1 and v.applied
          and (v.origin = any($2::smallint[]) or ${hasFieldsSql}) order by ${keys} for update)
         update ${version} v set applied = false from l where ${same}`,
        [shard, former],
      );
      keysOut += out.rowCount ?? 0;
    }
    await client.query(
      `update pgquorum.conflict c set applied = false where c.collection = $1 and c.applied
        and c.loser_origin = any($2::smallint[])`,
      [table.collection, former],
    );
  }
  return keysOut;
}

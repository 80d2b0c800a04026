/**
 * Maintains the asynchronous vector indexes of a node. Checks pgvector's indexes on the tables after each vacuum, and
 * rebuilds those that do not reach all rows. Only one node of the cluster rebuilds such an index at a time.
 */
import type pg from 'pg';
import { ownLeases } from '#core/leases/index.pg.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { emitEvent } from '#core/jobs/events/log.pg.ts';
import {
  anyIndexDueSql,
  checkIndex,
  rebuildIndex,
  vectorIndexes,
  type IndexState,
  type VectorIndex,
} from './queries/index-check.pg.ts';
import { PlainSearchWatch } from './indexer/plain-searches.pg.ts';
import { runIndexer } from './indexer/indexer.pg.ts';
import type { Replication, MakeReplicatorPart } from '#host/replicator/replication.ts';
import { Counter } from '#core/platform/observability/metrics.ts';

type Rebuilds = Counter<'node' | 'collection'>;

export const replicatorPart: MakeReplicatorPart = (_settings, registry) => {
  const rebuilds: Rebuilds = new Counter({
    name: 'pgquorum_index_rebuilds_total',
    help: 'Editions of the vector index async that were built, and HNSW indexes that were repaired.',
    labelNames: ['node', 'collection'],
    registers: [registry],
  });
  return {
    loops: [
      {
        name: 'indexer',
        alone: true,
        everyMs: 1000,
        does: 'makes the codes of the vector indexes async, and deletes outdated ones',
        run: (r) => maintainIndexes(r, rebuilds),
      },
      {
        name: 'indexes',
        everyMs: (settings) => settings.indexCheckIntervalMs,
        does: 'checks vector indexes after each vacuum, rebuilds those that miss rows, and notices SQL that needs one',
        run: (r) => checkIndexes(r, rebuilds),
      },
    ],
  };
};

const connection = { application: 'pgquorum indexes' };
const afterFailureMs = 3_600_000;
/** The TTL of the lease for a rebuild. It is long, because a rebuild that loses its lease is cancelled. */
const rebuildTtlMs = 60_000;

const maintainIndexes =
  ({ logger }: Replication, rebuilds: Rebuilds) =>
  (schedule: Schedule, { name: node, address }: ClusterNode): Promise<void> =>
    runIndexer(
      {
        node: address,
        logger: logger.child({ node }),
        onBuilt: (collection) => rebuilds.inc({ node, collection }),
      },
      schedule,
    );

function checkIndexes(
  r: Replication,
  rebuilds: Rebuilds,
): (schedule: Schedule, node: ClusterNode) => Promise<void> {
  /** For each index whose check or rebuild has failed: the time of the next attempt. The key is `<node> <index>`. */
  const later = new Map<string, number>();
  return (schedule, node) =>
    NodeLock.hold(node.address, 'indexes', schedule, async (lock) => {
      await using checks = WorkChecks.on(node.address);
      const plainSearches = new PlainSearchWatch(node.address, checks);
      let isFirst = true;
      await every(schedule, async () => {
        await plainSearches.round(schedule);
        if (!isFirst && later.size === 0 && !(await checks.isAny(anyIndexDueSql))) return;
        await lock.check();
        // Opens a new connection for each check, because a permanent connection would be idle most of the time.
        await withConnection(node.address, connection, (client) =>
          new IndexCheck(r, { node, client, later, rebuilds }).run(schedule.signal),
        );
        isFirst = false;
      });
    });
}

interface Place {
  readonly node: ClusterNode;
  readonly client: pg.Client;
  readonly later: Map<string, number>;
  readonly rebuilds: Rebuilds;
}

class IndexCheck {
  readonly #replication: Replication;
  readonly #place: Place;

  constructor(replication: Replication, place: Place) {
    this.#replication = replication;
    this.#place = place;
  }

  async run(signal: AbortSignal): Promise<void> {
    const { node, client, later } = this.#place;
    for (const index of await vectorIndexes(client)) {
      const name = `${node.name} ${index.index}`;
      if (signal.aborted || monotonicMs() < (later.get(name) ?? 0)) continue;
      try {
        if (await this.#isBroken(index)) await this.#rebuild(index, signal);
        later.delete(name);
      } catch (cause) {
        // For example the disk is full or a search takes too long. Continue with the other indexes.
        if (isConnectionError(cause) || isPgquorumError(cause)) throw cause;
        later.set(name, monotonicMs() + afterFailureMs);
        this.#replication.logger.error(
          { node: node.name, index: index.index, err: cause },
          'a vector index could not be checked or rebuilt; the next attempt is in an hour',
        );
      }
    }
  }

  async #isBroken(index: VectorIndex): Promise<boolean> {
    // Finish a rebuild that was already started.
    if (index.state === 'broken' || index.state === 'rebuilding') return true;
    return index.isDue && (await this.#check(index)) === 'broken';
  }

  #about({ collection, index }: VectorIndex) {
    return { node: this.#place.node.name, collection, index };
  }

  async #check(index: VectorIndex): Promise<IndexState | null> {
    const state = await checkIndex(this.#place.client, index);
    const { logger } = this.#replication;
    if (state === 'broken')
      logger.warn(this.#about(index), 'a vector index does not reach all rows: rebuilding it');
    else if (state === 'rebuilt in vain' && index.state !== state)
      logger.warn(this.#about(index), 'a vector index does not reach all rows even after a rebuild');
    return state;
  }

  /** Rebuilds under a cluster-wide lease, so that searches can use the other nodes meanwhile. */
  async #rebuild(index: VectorIndex, signal: AbortSignal): Promise<void> {
    const { nodes, settings } = this.#replication;
    await using leases = ownLeases({
      cluster: settings.cluster,
      node: this.#place.node,
      nodes,
      ttlMs: rebuildTtlMs,
    });
    const outcome = await leases.acquire('pgquorum:index-rebuild', { signal });
    if (outcome.kind === 'granted')
      await this.#rebuildAlone(index, AbortSignal.any([signal, outcome.lease.signal]));
  }

  async #rebuildAlone(index: VectorIndex, signal: AbortSignal): Promise<void> {
    const { logger } = this.#replication;
    const { node, client } = this.#place;
    const { collection } = index;
    const startedAt = monotonicMs();
    if (!(await rebuildIndex(node.address, client, index, signal))) {
      logger.info(
        this.#about(index),
        'the rebuild of a vector index gave way to other work and is postponed',
      );
      return;
    }
    const state = await this.#check({ ...index, state: 'rebuilding' });
    const ms = Math.round(monotonicMs() - startedAt);
    this.#place.rebuilds.inc({ node: node.name, collection });
    const whole = state === 'whole';
    await emitEvent(client, 'index', { happened: 'rebuilt', collection, index: index.index, whole, ms });
    logger.info({ ...this.#about(index), ms }, 'rebuilt a vector index');
  }
}

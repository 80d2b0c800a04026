/**
 * Anti-entropy. Each node takes a share of all shards: it compares their replicas, merges differences, and purges
 * tombstones that all nodes have merged.
 */
import { every, type Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { anyDueSql, verifyDue, type PurgeBlocker } from '#core/replication/index.pg.ts';
import type { Replication } from '#host/replicator/replication.ts';
import { TopologyStore } from '#core/topology/index.pg.ts';
import { nodeNamed, withoutLearners } from '#core/topology/index.ts';

export function verifyShards(r: Replication): (schedule: Schedule, me: ClusterNode) => Promise<void> {
  const { settings, limiters, logger, metrics } = r;
  const reportPurging = purgingReporter(r);
  return (schedule, me) =>
    // The lock keeps a second process from repeating the work: the first full comparison takes hours.
    NodeLock.hold(me.address, 'verify', schedule, async (lock) => {
      await using checks = WorkChecks.on(me.address);
      const openedMs = new Map<string, number>();
      await every(schedule, async () => {
        const { topology } = r.view.nodes;
        const isLearner = nodeNamed(topology, me.name)?.role === 'learner';
        const nodes = [...withoutLearners(topology, r.nodes), ...(isLearner ? [me] : [])];
        // `openedMs` is empty in the first round. That round checks all collections, so that each gets its metrics.
        const areAllUp =
          openedMs.size > 0 &&
          nodes.every(({ name }) => r.view.nodes.live.some((node) => node.name === name));
        const share =
          areAllUp && !isLearner
            ? { place: nodes.findIndex(({ name }) => name === me.name), of: nodes.length }
            : null;
        if (!(await checks.isAny(anyDueSql(settings.verifyIntervalMs, share)))) return;
        await lock.check();
        await verifyDue(
          {
            cluster: settings.cluster,
            me,
            nodes,
            isLearner,
            rowsPerSecond: settings.verifyRowsPerS,
            intervalMs: settings.verifyIntervalMs,
            graceMs: settings.tombstoneGraceMs,
            openedMs,
            areAllUp,
            limiters,
            logger: logger.child({ verify: me.name }),
            onShard: (collection, { differences, repaired }) => {
              metrics.verify.differences.inc({ collection }, differences);
              metrics.verify.repaired.inc({ collection }, repaired);
            },
            onVerified: (collection, since) =>
              metrics.verify.verifiedAt.set({ node: me.name, collection }, (since?.getTime() ?? 0) / 1000),
            onPurging: (collection, waits) => reportPurging(me.name, collection, waits),
            onRaised: async (raised) => {
              await using store = new TopologyStore(nodes);
              await store.propose({ kind: 'raise-horizons', ...raised });
            },
            onPurged: (collection, tombstones) => metrics.verify.purged.inc({ collection }, tombstones),
          },
          schedule.signal,
        );
      });
    });
}

/** Reports why tombstones cannot be purged yet. Logs each reason only once, however long it lasts. */
function purgingReporter({ metrics, logger }: Replication) {
  const waiting = new Map<string, PurgeBlocker | null>();
  return (node: string, collection: string, waits: PurgeBlocker | null): void => {
    const place = `${node} ${collection}`;
    const before = waiting.get(place) ?? null;
    if (before?.detail === waits?.detail) return;
    if (before !== null) metrics.verify.purgingWaits.remove({ node, collection, reason: before.waits });
    if (waits !== null) metrics.verify.purgingWaits.set({ node, collection, reason: waits.waits }, 1);
    waiting.set(place, waits);
    if (waits === null) logger.info({ verify: node, collection }, 'tombstones can be purged again');
    else logger.info({ verify: node, collection, ...waits }, 'tombstones cannot be purged now');
  };
}

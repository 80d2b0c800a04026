/** Applies the latest bandwidth limits to edges, and reports when an edge is slowed down. */
import type pg from 'pg';
import { limitsOf, newest } from '#core/platform/bandwidth/limits.ts';
import type { EdgeLimiter } from '#core/platform/bandwidth/limiter.ts';
import { BandwidthWatch } from '#core/platform/bandwidth/watch.pg.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import type { Node } from '#core/nodes/index.pg.ts';
import type { ClusterStatus } from '#core/health/index.pg.ts';
import { isNodeFailure } from '#core/postgres/classify.ts';
import type { Replication } from '#host/replicator/replication.ts';

export function applyLimits(r: Replication): (schedule: Schedule) => Promise<void> {
  const measure = measuring(r);
  return (schedule) => {
    const watch = new BandwidthWatch(r.limiters);
    return every(schedule, async () => {
      follow(r, await r.view.board.readRarely());
      measure();
      for (const node of servedNow(r)) await onNode(node, (client) => watch.emitEvents(client, node.number));
    });
  };
}

const servedNow = ({ view, served }: Replication): Node[] =>
  view.nodes.live.filter(({ name }) => served.some((node) => node.name === name));

function follow(r: Replication, { reports }: ClusterStatus): void {
  const { settings, limiters, logger } = r;
  const known = reports.flatMap(({ facts }) => (facts === null ? [] : [facts.limits]));
  if (known.length === 0) return; // no node is reachable: keep the current limits
  const stored = newest(known);
  const { bytesPerSecond, totalBytesPerSecond } = stored ?? limitsOf(settings);
  const before = limiters.limits;
  if (before.bytesPerSecond !== bytesPerSecond || before.totalBytesPerSecond !== totalBytesPerSecond) {
    limiters.limit({ bytesPerSecond, totalBytesPerSecond });
    logger.info({ bytesPerSecond, totalBytesPerSecond }, 'the bandwidth limits of edges have changed');
  }
}

/**
 * Returns a function that updates the metrics: how many bytes each edge has read since the last call, and how long the
 * limiter has delayed the edge.
 */
function measuring({ view, limiters, metrics }: Replication): () => void {
  const measured = new Map<EdgeLimiter, { readonly spent: number; readonly heldMs: number }>();
  const nameOf = (number: number): string => view.nodes.nameOf(number);
  return () => {
    for (const { origin, target, limiter } of limiters.all) {
      const labels = { origin: nameOf(origin), target: nameOf(target) };
      const { spent, heldMs } = limiter;
      const before = measured.get(limiter) ?? { spent: 0, heldMs: 0 };
      metrics.edge.read.inc(labels, spent - before.spent);
      metrics.edge.held.inc(labels, Math.max(0, heldMs - before.heldMs) / 1000);
      measured.set(limiter, { spent, heldMs: Math.max(heldMs, before.heldMs) });
    }
    metrics.edge.limit.set({ of: 'edge' }, limiters.limits.bytesPerSecond ?? 0);
    metrics.edge.limit.set({ of: 'node' }, limiters.limits.totalBytesPerSecond ?? 0);
  };
}

/** Runs `work` on a node. Ignores an unreachable node, so that the other nodes still get their events. */
async function onNode(node: Node, work: (client: Pick<pg.Pool, 'query'>) => Promise<void>): Promise<void> {
  try {
    await work(node.statusPool);
  } catch (cause) {
    if (!isNodeFailure(cause)) throw cause;
  }
}

/**
 * Runs only the apply stage, in this process. It is the same edge as in a replicator, but its change log is in memory
 * and already decoded. The log was read from the origin's WAL before, through the slot of the edge.
 */
import type { LogBatch } from '#core/model/changes/change.ts';
import type { ChangeLogReader } from '#core/changelog/port.ts';
import { WalChangeLog } from '#core/changelog/wal/log.pg.ts';
import { runEdge } from '#core/replication/apply/lanes/edge.pg.ts';
import { readStart, type EdgeStart } from '#core/changelog/progress.pg.ts';
import { loadSettings } from '#core/platform/config/settings.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { processCpuMs } from './cpu.ts';
import { dropOriginIndex, type Link } from './link.ts';
import { clusterName, makeCollection, removeCollection, type Pair } from './servers.ts';
import { indexOnTable } from './vector-index.ts';

export interface ApplyLink extends Link {
  /** Reads up to this many changes from the slot into memory. */
  gather(changes: number): Promise<void>;
}

const { applyLanes, batchSize, syncIntervalMs, transactionBytesMax, wholeTransactionBytesMax } = loadSettings(
  {},
);

export async function makeApplyLink(pair: Pair, table: string): Promise<ApplyLink> {
  const index = indexOnTable();
  await makeCollection(pair.servers.nodes, table, index);
  await dropOriginIndex(pair, table, index);
  const [origin, target] = pair.cluster as [ClusterNode, ClusterNode];
  const end = new AbortController();
  let held: LogBatch[] = [];
  let running: Promise<void> = Promise.resolve();
  let cpuBeforeMs = 0;
  return {
    table,
    processes: [],
    gather: async (changes) => {
      held = await readLog(origin, await startOf(origin, target), changes);
    },
    start: async () => {
      cpuBeforeMs = processCpuMs(process.pid);
      running = runEdge(
        {
          cluster: clusterName,
          origin,
          target,
          log: 'wal',
          openReader: async () => new HeldLog(origin, held),
          lanes: applyLanes,
          wholeBytesMax: wholeTransactionBytesMax,
          batchSize,
          syncIntervalMs,
          idleProgressMs: 1000,
          logger: createLogger({ app: 'bench', level: 'warn' }),
        },
        end.signal,
      );
    },
    cpuMs: () => processCpuMs(process.pid) - cpuBeforeMs,
    [Symbol.asyncDispose]: async () => {
      end.abort();
      await running;
      await removeCollection(pair.servers.nodes, table);
    },
  };
}

export async function startOf(origin: ClusterNode, target: ClusterNode): Promise<EdgeStart> {
  const control = await connect(target.address, { application: 'bench' });
  try {
    return await readStart(control, { origin: origin.number, log: 'wal' });
  } finally {
    await closeClient(control);
  }
}

/** Returns up to this many changes that wait in the slot. */
export async function readLog(origin: ClusterNode, start: EdgeStart, changes: number): Promise<LogBatch[]> {
  const log = new WalChangeLog({
    node: origin.address,
    origin: origin.number,
    slot: start.source.slot!,
    publication: start.source.publication,
    transactionBytesMax,
    deltas: true,
  });
  const batches: LogBatch[] = [];
  let count = 0;
  const enough = new AbortController();
  for await (const batch of log.read({ from: start.from, signal: enough.signal })) {
    batches.push(batch);
    count += batch.changes.filter(({ kind }) => kind === 'write').length;
    if (count >= changes) break;
  }
  await log.close();
  return batches;
}

/**
 * Returns the batches that it has, then waits for the abort. It does not confirm positions to the slot. The edge stores
 * its progress on the target, and the next reader confirms it.
 */
class HeldLog implements ChangeLogReader {
  readonly origin: ClusterNode['number'];
  readonly #batches: readonly LogBatch[];

  constructor(origin: ClusterNode, batches: readonly LogBatch[]) {
    this.origin = origin.number;
    this.#batches = batches;
  }

  async *read({ signal }: { signal: AbortSignal }): AsyncGenerator<LogBatch> {
    for (const batch of this.#batches) {
      if (signal.aborted) return;
      yield batch;
    }
    if (!signal.aborted)
      await new Promise((resolve) => signal.addEventListener('abort', resolve, { once: true }));
  }

  confirm(): void {}

  async positions() {
    return new Map();
  }

  async close(): Promise<void> {}
}

/** Reads the decoded changes of an edge from the origin's WAL into memory. */
import type { LogBatch } from '#core/model/changes/change.ts';
import { WalChangeLog } from '#core/changelog/wal/log.pg.ts';
import { readStart, type EdgeStart } from '#core/changelog/progress.pg.ts';
import { loadSettings } from '#testing/settings.ts';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';

const { transactionBytesMax } = loadSettings({});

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

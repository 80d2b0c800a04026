/**
 * Measures the cost of a change that arrives alone. Decoded rows of 768 dimensions are in memory, and one session
 * applies each in its own transaction, as a lane does when changes arrive slowly. Reports the processor time, which can
 * be compared even on a busy machine, and the duration of a transaction. The fast path (one pipeline) and the slow path
 * take turns. A change takes the slow path if its base is unknown. A prepared insert into a plain table is the least
 * that a row can cost.
 *
 *     npx node dist/bench/lone-changes.bench.js
 */
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyTransaction } from '#core/replication/apply/transaction/transaction.pg.ts';
import type { LogBatch, WriteChange } from '#core/model/changes/change.ts';
import { readLog, startOf } from './setup/read-log.ts';
import { processCpuMs, serverCpuMs } from './setup/cpu.ts';
import { finish, median, quantile, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { makeCollection, makePlainTable, removeCollection, settle, startPair } from './setup/servers.ts';
import { RowSource, rowId, upsertMany, upsertOne } from './setup/rows.ts';
import { byIndex, indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();

type Path = 'fast' | 'slow';

interface Cost {
  readonly applier: number;
  readonly server: number;
  readonly p50: number;
}

const rows = size('ROWS', byIndex(1000, 3000));
const table = 'lone';

title(`${whole(rows)} changes, a transaction for each`);
await using pair = await startPair('wal');
const [origin, target] = pair.cluster as [ClusterNode, ClusterNode];
const source = await RowSource.of(pair.atOrigin);

const withoutBase = ({ base: _, ...change }: WriteChange): WriteChange => change;

async function applyEach(session: ApplySession, batches: readonly LogBatch[], path: Path): Promise<number[]> {
  const took: number[] = [];
  for (const { changes: all, position, commitLsn } of batches) {
    const writes = all.filter((change) => change.kind === 'write');
    if (writes.length === 0 || position === null) continue;
    const changes = path === 'slow' ? writes.map(withoutBase) : writes;
    const watermark = { position, commitLsn, commitTimeMs: Date.now(), changes: changes.length };
    const began = performance.now();
    const counts = await applyTransaction(session, {
      kind: 'log',
      changes,
      progress: { origin: origin.number, log: 'wal', watermark },
      lockTimeoutMs: 1000,
      flushedLater: true,
    });
    took.push(performance.now() - began);
    if (counts.path !== path) throw new Error(`a change took the path "${counts.path}" instead of "${path}"`);
  }
  return took;
}

async function measure(path: Path): Promise<Cost> {
  await makeCollection(pair.servers.nodes, table, index);
  const start = await startOf(origin, target);
  for (const batch of source.batches(table, rows, 1)) await upsertMany(pair.atOrigin, table, batch);
  const batches = await readLog(origin, start, rows);
  await settle(pair.servers.nodes);
  const session = await ApplySession.open({
    node: target.address,
    application: 'bench apply',
    originName: null,
  });
  const serverBefore = serverCpuMs(pair.servers.nodes[1]!);
  const applierBefore = processCpuMs(process.pid);
  const took = await applyEach(session, batches, path);
  const applier = ((processCpuMs(process.pid) - applierBefore) * 1000) / took.length;
  const server = ((serverCpuMs(pair.servers.nodes[1]!) - serverBefore) * 1000) / took.length;
  await session.close();
  await removeCollection(pair.servers.nodes, table);
  return { applier, server, p50: quantile(took, 0.5) };
}

/** Returns the processor time of a row, here and at the target. */
async function measurePlain(round: number): Promise<number> {
  const vectors = Array.from({ length: rows }, () => source.vector());
  const cpuMs = (): number => processCpuMs(process.pid) + serverCpuMs(pair.peer);
  const before = cpuMs();
  for (const [at, vector] of vectors.entries())
    await upsertOne(pair.atPeer, 'plain', rowId(`r${round}`, at), vector);
  return ((cpuMs() - before) * 1000) / rows;
}

await makePlainTable(pair.atPeer, 'plain', index);
await pair.atPeer.query('set synchronous_commit = off');
const plain: number[] = [];
const found: Record<Path, Cost[]> = { fast: [], slow: [] };
for (let round = 0; round < rounds; round += 1) {
  plain.push(await measurePlain(round));
  for (const path of round % 2 === 0 ? (['slow', 'fast'] as const) : (['fast', 'slow'] as const)) {
    const cost = await measure(path);
    say(
      `  round ${round + 1}, ${path} path: us of processor a change: ${whole(cost.applier)} in the applier, ` +
        `${whole(cost.server)} at the target; p50 ${cost.p50.toFixed(2)} ms`,
    );
    found[path].push(cost);
  }
}
const of = (path: Path, what: keyof Cost) => median(found[path].map((cost) => cost[what]));
const both = (path: Path) => of(path, 'applier') + of(path, 'server');
const ratio = both('fast') / both('slow');
show({ name: 'processor time in the applier', value: `${whole(of('fast', 'applier'))} us a change` });
show({ name: 'processor time at the target', value: `${whole(of('fast', 'server'))} us a change` });
show({
  name: 'processor time of both',
  value: `${whole(both('fast'))} us a change`,
  ratio,
  against: 'the slow path',
  limit: { atMost: byIndex(1.5, 0.77) },
});
show({
  name: 'a plain insert',
  value: `${whole(median(plain))} us a row`,
  ratio: median(plain) / both('slow'),
  against: 'the slow path',
});
show({ name: 'time of a transaction', value: `p50 ${of('fast', 'p50').toFixed(2)} ms` });
finish();

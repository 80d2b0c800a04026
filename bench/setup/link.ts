/**
 * Replicates one table from one node to another, either natively or with pgquorum. The steps are the same for each
 * kind, so that the results can be compared.
 */
import { setTimeout as delay } from 'node:timers/promises';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { processCpuMs, serverCpuMs } from './cpu.ts';
import { makeCollection, removeCollection, type Pair } from './servers.ts';
import { replicateNatively } from './native.ts';
import { startReplicators, stopReplicators, type ReplicatorProcess } from './replicator.ts';

export type LinkKind = 'native' | 'wal' | 'kafka';

export interface LinkOptions {
  readonly kind: LinkKind;
  readonly pair: Pair;
  readonly table: string;
  readonly index: CollectionDefinition['index'];
  readonly kafkaBrokers?: readonly string[] | undefined;
}

/** A link is stopped at first. Rows that are written before `start` wait in the slot. */
export interface Link extends AsyncDisposable {
  readonly table: string;
  start(): Promise<void>;
  /** Empty if Postgres replicates natively. */
  readonly processes: readonly ReplicatorProcess[];
  /** Processor time of the replicating processes outside the servers since `start`. */
  cpuMs(): number;
}

const cpuOf = (processes: readonly ReplicatorProcess[]): number =>
  processes.reduce((sum, { pid }) => sum + processCpuMs(pid), 0);

export async function makeLink({ kind, pair, table, index, kafkaBrokers }: LinkOptions): Promise<Link> {
  if (kind === 'native') {
    const native = await replicateNatively(pair, table, index);
    await dropOriginIndex(pair, table, index);
    return {
      table,
      start: () => native.enable(),
      processes: [],
      cpuMs: () => 0,
      [Symbol.asyncDispose]: () => native[Symbol.asyncDispose](),
    };
  }
  await makeCollection(pair.servers.nodes, table, index);
  await dropOriginIndex(pair, table, index);
  const processes: ReplicatorProcess[] = [];
  return {
    table,
    start: async () => {
      processes.push(...(await startReplicators(pair, kafkaBrokers)));
    },
    processes,
    cpuMs: () => cpuOf(processes),
    [Symbol.asyncDispose]: async () => {
      await stopReplicators(processes);
      await removeCollection(pair.servers.nodes, table);
    },
  };
}

/** Drops pgvector's index on the origin, because only its cost on the peer is measured. */
async function dropOriginIndex(
  pair: Pair,
  table: string,
  index: CollectionDefinition['index'],
): Promise<void> {
  if (index.type === 'hnsw') await pair.atOrigin.query(`drop index public.${table}_embedding`);
}

export async function countAtPeer(pair: Pair, table: string): Promise<number> {
  const found = await pair.atPeer.query<{ rows: string }>(`select count(*) as rows from public.${table}`);
  return Number(found.rows[0]!.rows);
}

export interface Drained {
  readonly rowsPerSecond: number;
  /**
   * Time from the start until the first row arrived. It includes starting processes and connecting, and is not part of
   * the rate.
   */
  readonly startMs: number;
  /**
   * Microseconds of processor time per row, for the servers and for the replicators. The latter includes their start.
   */
  readonly cpuUs: { readonly origin: number; readonly peer: number; readonly replicators: number };
  /** The highest resident memory of each replicator in MiB. */
  readonly memory: readonly number[];
}

const pollMs = 20;
/**
 * Counting rows takes the peer more time the more rows it has. So they are counted less often while the end is far
 * away.
 */
const pollMsMax = 300;
const drainMsMax = 900_000;

/** Starts the link and waits until the peer has `rows` rows. The rate is measured from the first rows that arrive. */
export async function drain(link: Link, pair: Pair, rows: number): Promise<Drained> {
  const began = performance.now();
  const before = { origin: serverCpuMs(pair.origin), peer: serverCpuMs(pair.peer) };
  await link.start();
  let first: { readonly at: number; readonly rows: number } | undefined;
  for (;;) {
    const here = await countAtPeer(pair, link.table);
    const now = performance.now();
    if (here > 0) first ??= { at: now, rows: here };
    if (first !== undefined && here >= rows) {
      const counted = rows - first.rows;
      if (counted <= 0) throw new Error('all rows came at once: too few to measure');
      const perRow = (ms: number) => (ms * 1000) / rows;
      const cpuUs = {
        origin: perRow(serverCpuMs(pair.origin) - before.origin),
        peer: perRow(serverCpuMs(pair.peer) - before.peer),
        replicators: perRow(link.cpuMs()),
      };
      const memory = link.processes.map((process) => process.memory().highest);
      return { rowsPerSecond: (counted * 1000) / (now - first.at), startMs: first.at - began, cpuUs, memory };
    }
    if (now - began > drainMsMax)
      throw new Error(
        `only ${here} of ${rows} rows arrived:\n${link.processes.map((child) => child.complaints).join('\n')}`,
      );
    const done = first === undefined ? 0 : (here - first.rows) / (now - first.at);
    await delay(done > 0 ? Math.min(pollMsMax, Math.max(pollMs, (rows - here) / done / 4)) : pollMs);
  }
}

/** Lets a test read a replication slot in place of an edge, and records what the change log returns. */
import pg from 'pg';
import { readStart, type EdgeStart } from '#core/changelog/progress.pg.ts';
import type { LogBatch, WriteChange } from '#core/model/changes/change.ts';
import { shownRow } from '#core/model/changes/delta.ts';
import type { WalChangeLog, WalOptions } from '#core/changelog/wal/log.pg.ts';
import { eventually, type WaitOptions } from '#testing/wait.ts';
import type { Cluster } from './cluster.ts';
import { openWal } from './edges.ts';

/** Returns where the edge between two nodes would continue. */
export async function startOf(cluster: Cluster, origin: number, target: number): Promise<EdgeStart> {
  const client = new pg.Client({ connectionString: cluster.nodes[target]!.url });
  await client.connect();
  try {
    return await readStart(client, { origin: cluster.numbered[origin]!.number, log: 'wal' });
  } finally {
    await client.end();
  }
}

export interface ReadingOptions extends Partial<WalOptions> {
  readonly origin?: number;
  readonly target?: number;
  /** The position to start from. Default: the position of the edge. */
  readonly from?: bigint;
}

export class SlotReading implements AsyncDisposable {
  readonly log: WalChangeLog;
  readonly batches: LogBatch[] = [];
  /** The error that ended the reading. Null while the reading runs, and after `stop`. */
  failure: unknown = null;
  readonly #abort = new AbortController();
  readonly #done: Promise<void>;

  private constructor(log: WalChangeLog, from: bigint) {
    this.log = log;
    this.#done = this.#read(from);
  }

  static async start(cluster: Cluster, options: ReadingOptions = {}): Promise<SlotReading> {
    const { origin = 0, target = 1, from } = options;
    const start = await startOf(cluster, origin, target);
    return new SlotReading(openWal(cluster.numbered[origin]!, start, options), from ?? start.from);
  }

  async #read(from: bigint): Promise<void> {
    try {
      for await (const batch of this.log.read({ from, signal: this.#abort.signal })) this.batches.push(batch);
    } catch (cause) {
      this.failure = cause;
    }
  }

  get writes(): WriteChange[] {
    return this.batches.flatMap((batch) => batch.changes.filter((change) => change.kind === 'write'));
  }

  /** The last position that was returned. */
  get position(): bigint {
    return this.batches.findLast((batch) => batch.position !== null)?.position ?? 0n;
  }

  async until<T>(
    what: string,
    ask: (reading: this) => T,
    options?: WaitOptions,
  ): Promise<Exclude<T, false | null | undefined>> {
    const failed = Symbol('failed');
    const outcome: unknown = await eventually<unknown>(
      what,
      () => (this.failure === null ? ask(this) : failed),
      options,
    );
    if (outcome === failed) throw this.failure;
    return outcome as Exclude<T, false | null | undefined>;
  }

  async stop(): Promise<void> {
    this.#abort.abort();
    await this.log.close();
    await this.#done;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }
}

/** The bytes of a column in a returned row, as consumers get it. */
export function columnOf(change: WriteChange, name: string): Buffer | null {
  const { table, values } = shownRow(change)!;
  return values[table.columns.findIndex((column) => column.name === name)] ?? null;
}

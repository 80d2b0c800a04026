/**
 * Reads the changes of one origin from its WAL. Each reader uses a temporary copy of a slot that still has the changes
 * it needs (anchor.pg.ts).
 */
import type pg from 'pg';
import type { LogBatch } from '#core/model/changes/change.ts';
import type { ChangeLogReader } from '#core/changelog/index.ts';
import { WalChangeLog } from '#core/changelog/index.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { clearTimer, randomHex, setRepeatingTimer, type Timer } from '#core/platform/runtime.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { deadlineIn, type Deadline } from '#core/postgres/deadline.ts';
import { edgeSlot, followSlot } from '#core/model/names.ts';
import { ensureAnchor, readAnchor, touchAnchor, type Anchor } from './anchor.pg.ts';
import type { HeldLog, OriginPosition } from './position.ts';
import type { ChangeSource } from './source.ts';

/** The node whose changes are read, and its connections. */
export interface OriginNode extends Pick<ClusterNode, 'name' | 'number' | 'address'> {
  run<T>(deadline: Deadline, work: (client: pg.ClientBase) => Promise<T>): Promise<T>;
}

export interface WalSourceOptions {
  readonly cluster: string;
  readonly node: OriginNode;
  /**
   * The other nodes. A reader may also copy the slots that these nodes have on the origin. Those slots are closer to
   * the end of the WAL than the anchor slot, so less WAL has to be decoded.
   */
  readonly peers: readonly Pick<ClusterNode, 'number' | 'address'>[];
  readonly transactionBytesMax: number;
  /** A reader that is more than this far behind is stopped, because it would keep an unlimited amount of WAL. */
  readonly behindBytesMax: number;
  readonly limitEveryMs?: number;
}

const answerWithinMs = 10_000;
const limitEveryMsDefault = 15_000;
/** A reader this close to the end counts as up to date: it can read this much WAL in a fraction of a second. */
const nearBytes = 8n * 1024n * 1024n;
const readingsMax = 2;

interface Reading {
  position: bigint;
  readonly ended: AbortController;
}

export class WalSource implements ChangeSource {
  readonly origin: string;
  readonly nearMax = nearBytes;
  readonly readingsMax = readingsMax;
  readonly #options: WalSourceOptions;
  readonly #readings = new Set<Reading>();
  #timer: Timer | null = null;

  constructor(options: WalSourceOptions) {
    this.#options = options;
    this.origin = options.node.name;
  }

  async held(): Promise<HeldLog> {
    const { logId, first, end } = await this.#anchor();
    return { logId, first, end };
  }

  /** Returns the anchor slot, and creates it if needed. Creating a slot waits for all running transactions to end. */
  #anchor(): Promise<Anchor> {
    const { node, cluster } = this.#options;
    return node.run(deadlineIn(answerWithinMs), (client) =>
      ensureAnchor(client, { cluster, number: node.number }),
    );
  }

  async open({ logId, position: start }: OriginPosition): Promise<ChangeLogReader> {
    const { node, cluster, peers, transactionBytesMax } = this.#options;
    const anchor = await this.#anchor();
    await node.run(deadlineIn(answerWithinMs), touchAnchor);
    if (anchor.logId !== logId)
      throw new PgquorumError('position_lost', `the slot ${anchor.slot} was dropped and created again`);
    const log = new WalChangeLog({
      node: node.address,
      origin: node.number,
      slot: followSlot(cluster, node.number, randomHex(4)),
      copyOf: [anchor.slot, ...peers.map((peer) => edgeSlot(cluster, node.number, peer.number))],
      fallback: { nodes: peers.map((peer) => peer.address) },
      publication: anchor.publication,
      confirmed: true,
      transactionBytesMax,
    });
    const reading = { position: start, ended: new AbortController() };
    this.#watch(reading);
    return {
      origin: log.origin,
      read: (options) => readWatched(log, reading, options),
      confirm: (position) => {
        reading.position = position;
        log.confirm(position);
      },
      positions: () => log.positions(),
      close: async () => {
        this.#unwatch(reading);
        await log.close();
      },
    };
  }

  #watch(reading: Reading): void {
    this.#readings.add(reading);
    this.#timer ??= setRepeatingTimer(
      () => void this.#limit(),
      this.#options.limitEveryMs ?? limitEveryMsDefault,
    );
    this.#timer.unref();
  }

  #unwatch(reading: Reading): void {
    this.#readings.delete(reading);
    if (this.#readings.size > 0 || this.#timer === null) return;
    clearTimer(this.#timer);
    this.#timer = null;
  }

  /** Marks the anchor as used, and ends readers that keep too much WAL. */
  async #limit(): Promise<void> {
    const { node, behindBytesMax } = this.#options;
    try {
      const anchor = await node.run(deadlineIn(answerWithinMs), async (client) => {
        await touchAnchor(client);
        return readAnchor(client);
      });
      for (const { position, ended } of this.#readings)
        if (anchor !== null && anchor.end - position > BigInt(behindBytesMax))
          ended.abort(
            new PgquorumError(
              'position_lost',
              `a reader of the changes of ${node.name} was too far behind and was stopped`,
            ),
          );
    } catch {
      // The node is unreachable. The readers detect that themselves, and the next check follows soon.
    }
  }

  async close(): Promise<void> {
    if (this.#timer !== null) clearTimer(this.#timer);
    this.#timer = null;
  }
}

async function* readWatched(
  log: WalChangeLog,
  { ended }: Reading,
  { from, signal }: Parameters<ChangeLogReader['read']>[0],
): AsyncGenerator<LogBatch, void> {
  yield* log.read({ from, signal: AbortSignal.any([signal, ended.signal]) });
  if (ended.signal.aborted) throw ended.signal.reason;
}

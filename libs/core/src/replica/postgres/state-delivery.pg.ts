/**
 * Sends states to one node, for requests that wait until the node has them.
 *
 * States that wait at the same time share a transaction. So under load, one transaction and one wait for the disk serve
 * many requests. The transaction is the same as that of the change log's appliers: when the log brings these states
 * later, the appliers see that the node has them. A delivery is never divided, so its rows become visible together.
 */
import type pg from 'pg';
import { backoffMs } from '../../platform/backoff.ts';
import { applyInParts, halves } from '../../replication/apply/parking/apply-in-parts.pg.ts';
import { classifyFailure, type Failure } from '../../replication/apply/parking/failure.ts';
import type { ApplyCounts } from '../../replication/apply/target/outcomes.ts';
import type { ApplySession } from '../../replication/apply/target/session.pg.ts';
import { applyTransaction, type ApplyRequest } from '../../replication/apply/transaction/transaction.pg.ts';
import { changeBytes, type DataChange } from '../../model/changes/change.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { countRowByRow } from '../../platform/observability/row-by-row.ts';
import { jittered, sleep } from '../../platform/runtime.ts';
import { timeOver, isOver, type Deadline } from '../../postgres/deadline.ts';
import { settled } from '../../postgres/settled.ts';
import { isCondition } from '../../postgres/sqlstate.ts';
import { assertTopology } from './topology-check.pg.ts';
import type { ExpectedTopology } from '../expected-topology.ts';
import { notUsed, type ApplySessions } from './apply-sessions.pg.ts';

export interface Delivery {
  readonly changes: readonly DataChange[];
  readonly expected: ExpectedTopology;
  readonly deadline: Deadline;
  /** Called after a lock timeout. Rejects if there should be no further attempt. */
  readonly onLock: () => Promise<void>;
  /** Sends one statement, which runs in the transaction after its writes. It is called again for each attempt. */
  readonly read?: ((client: pg.ClientBase) => Promise<void>) | undefined;
}

export interface DeliveryOptions {
  readonly target: NodeAddress;
  readonly sessions: ApplySessions;
  readonly sessionsMax: number;
  readonly logger: Logger;
  /** Called when the node cannot be reached. */
  readonly onLost: () => void;
}

interface Waiting extends Delivery {
  readonly done: () => void;
  readonly failed: (cause: unknown) => void;
  readonly bytes: number;
  /** After its first failure a delivery gets its own transaction, since it may block others. */
  failures: number;
}

const lockTimeoutMs = 200;
/** Limits of one transaction. */
const together = { changes: 1000, bytes: 8 * 1024 * 1024 };
/** The limit of the queue. Beyond it the node is too slow, and new deliveries are refused. */
const queuedBytesMax = 128 * 1024 * 1024;

export class StateDelivery {
  readonly #options: DeliveryOptions;
  readonly #queue: Waiting[] = [];
  #queuedBytes = 0;
  readonly #busy = new Set<Promise<void>>();

  constructor(options: DeliveryOptions) {
    this.#options = options;
  }

  /**
   * Resolves when all changes are on the node's disk. If it rejects, the node may still have some of them, now or
   * later.
   */
  send(delivery: Delivery): Promise<void> {
    if (this.#options.sessions.closed) return Promise.reject(notUsed());
    if (this.#queuedBytes > queuedBytesMax)
      return Promise.reject(
        new PgquorumError('overloaded', 'too many writes are waiting to be sent to the node'),
      );
    return new Promise((done, failed) => {
      const bytes = delivery.changes.reduce((sum, change) => sum + changeBytes(change), 0);
      this.#enqueue({ ...delivery, bytes, done, failed, failures: 0 });
      this.#start();
    });
  }

  #enqueue(one: Waiting): void {
    this.#queuedBytes += one.bytes;
    this.#queue.push(one);
  }

  #start(): void {
    if (this.#queue.length === 0 || this.#busy.size >= this.#options.sessionsMax) return;
    const working = this.#work().finally(() => {
      this.#busy.delete(working);
      this.#start();
    });
    this.#busy.add(working);
  }

  async #work(): Promise<void> {
    for (let batch = this.#take(); batch.length > 0; batch = this.#take()) await this.#deliver(batch);
  }

  /** Takes the next deliveries that fit into one transaction. */
  #take(): Waiting[] {
    const batch: Waiting[] = [];
    let changes = 0;
    let bytes = 0;
    for (const next of this.#queue) {
      changes += next.changes.length;
      bytes += next.bytes;
      const fits = changes <= together.changes && bytes <= together.bytes;
      if (batch.length > 0 && (!fits || next.failures > 0 || batch[0]!.failures > 0)) break;
      batch.push(next);
      this.#queuedBytes -= next.bytes;
    }
    this.#queue.splice(0, batch.length);
    return batch;
  }

  async #deliver(batch: readonly Waiting[]): Promise<void> {
    const { target, sessions, logger, onLost } = this.#options;
    const open = new Set(batch);
    try {
      await sessions.use((session) =>
        applyInParts(batch, {
          node: target,
          logger,
          retries: 0,
          session: () => session,
          choose: (some) => Promise.resolve(some.filter((one) => open.has(one) && isStillWaiting(one))),
          apply: async (some) => {
            countRowByRow(target.name, 'delivery', (await apply(session, some)).written);
            for (const one of some) {
              open.delete(one);
              one.done();
            }
          },
          partsOf: (some, obstacle) => (obstacle.kind === 'needs-row' ? [some] : halves(some)),
          left: (some, obstacle, cause) => {
            for (const one of some) open.delete(one);
            return this.#left(some, obstacle, cause);
          },
        }),
      );
    } catch (cause) {
      const failure = classifyFailure(cause);
      if (failure.kind === 'connection' && !sessions.closed) onLost();
      await this.#left([...open], failure, cause);
    }
  }

  /** Retries if the obstacle may go away before the deadline. */
  async #left(batch: readonly Waiting[], obstacle: Failure, cause: unknown): Promise<void> {
    if (obstacle.kind === 'needs-row') {
      // Their senders have the whole states. The other deliveries only shared the transaction.
      const needed = new Set<DataChange>(obstacle.needed.map(({ change }) => change));
      const lacking = batch.filter(({ changes }) => changes.some((change) => needed.has(change)));
      for (const one of batch)
        if (lacking.length === 0 || lacking.includes(one)) one.failed(cause);
        else this.#enqueue(one);
      return;
    }
    // Other rows still reference a row that must be deleted. Their changes will arrive by the change log.
    const waits = obstacle.kind === 'wait-for-other' && obstacle.acts === true;
    const passes = (obstacle.kind === 'retry' || waits) && !this.#options.sessions.closed;
    if (passes) await sleep(jittered(backoffMs({ firstMs: 4, maxMs: 128 }, batch[0]!.failures)));
    for (const one of batch) {
      if (passes && isCondition(obstacle.sqlstate, 'lock_not_available') && (await givesUp(one))) continue;
      one.failures += 1;
      // Append it to the queue, so that a blocked delivery delays only itself.
      if (passes) this.#enqueue(one);
      else one.failed(cause);
    }
  }

  /** Fails everything that is still waiting. The sessions must be closed already. */
  async close(): Promise<void> {
    for (const one of this.#queue.splice(0)) one.failed(notUsed());
    await Promise.all(this.#busy);
  }
}

function apply(session: ApplySession, batch: readonly Waiting[]): Promise<ApplyCounts> {
  const topologies = new Map(batch.map(({ expected }) => [JSON.stringify(expected), expected]));
  const request: ApplyRequest = {
    changes: batch.flatMap(({ changes }) => changes),
    progress: null,
    whole: true,
    refusesDropped: true,
    lockTimeoutMs,
    also: ({ client }) =>
      settled([
        ...[...topologies.values()].map((one) => assertTopology(client, one)),
        ...batch.map(({ read }) => read?.(client)),
      ]),
  };
  return session.whileMarked(() => applyTransaction(session, request));
}

const givesUp = ({ onLock, failed }: Waiting): Promise<boolean> =>
  onLock().then(
    () => false,
    (cause: unknown) => {
      failed(cause);
      return true;
    },
  );

/** Returns false, and fails the delivery, if its deadline has passed. */
function isStillWaiting({ deadline, failed }: Waiting): boolean {
  if (!isOver(deadline)) return true;
  failed(timeOver(deadline));
  return false;
}

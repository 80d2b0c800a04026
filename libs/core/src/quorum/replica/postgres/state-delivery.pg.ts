/**
 * Sends states to one node, for requests that wait until the node has them.
 *
 * States that wait at the same time share a transaction (../group-queue.ts). The transaction runs the same code as the
 * appliers of the change log. When the log brings these states later, the appliers see that the node has them. A
 * delivery is never divided, so its rows become visible together.
 */
import type pg from 'pg';
import { backoffMs } from '../../../platform/backoff.ts';
import {
  applyInParts,
  applyTransaction,
  type ApplyRequest,
  type ApplySession,
  type Obstacle,
} from '../../../replication/index.pg.ts';
import { classifyFailure, type ApplyCounts } from '../../../replication/index.ts';
import { changeBytes, type DataChange } from '../../../model/changes/change.ts';
import type { NodeAddress } from '../../../platform/config/settings.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { retry } from '../../../platform/loops.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { countRowByRow } from '../../../platform/observability/row-by-row.ts';
import { jittered } from '../../../platform/runtime.ts';
import { isOver, timeOver, type Deadline } from '../../../postgres/deadline.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { isCondition } from '../../../postgres/sqlstate.ts';
import { assertTopology } from './topology-check.pg.ts';
import type { ExpectedTopology } from '../expected-topology.ts';
import { GroupQueue, type Grouped } from '../group-queue.ts';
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

interface Waiting extends Delivery, Grouped {
  /** After its first failure a delivery gets its own transaction, since it may block others. */
  readonly hasFailed: boolean;
}

const lockTimeoutMs = 200;
const retryBackoff = { firstMs: 4, maxMs: 128 };
/** If more bytes wait, or a delivery waits longer for a session, the node is too slow, and deliveries are refused. */
const waitingMax = { bytes: 128 * 1024 * 1024, ms: 60_000 };

const tooMany = (): PgquorumError =>
  new PgquorumError('overloaded', 'too many writes are waiting to be sent to the node');

/** The node has refused the states, and the session is intact. */
class Refusal extends Error {
  readonly obstacle: Obstacle;
  /**
   * Whether a retry may succeed. For example, rows may still reference a row that must be deleted, and the change log
   * will bring their changes.
   */
  readonly mayPass: boolean;

  constructor(obstacle: Obstacle, cause: unknown) {
    super(obstacle.message, { cause });
    this.obstacle = obstacle;
    this.mayPass =
      obstacle.kind === 'retry' || (obstacle.kind === 'wait-for-other' && obstacle.acts === true);
  }
}

export class StateDelivery {
  readonly #options: DeliveryOptions;
  readonly #queue: GroupQueue<Waiting, void>;
  readonly #running = new Set<Promise<void>>();
  #bytes = 0;
  #sent = 0;

  constructor(options: DeliveryOptions) {
    this.#options = options;
    this.#queue = new GroupQueue({
      groupsMax: options.sessionsMax,
      aloneMax: options.sessionsMax,
      apartMs: 0,
      mayShare: (delivery, other) => !delivery.hasFailed && !other.hasFailed,
      runGroup: (group) => this.#run(group),
      runAlone: (delivery) => this.#run([delivery]),
      classify: (cause) => (cause instanceof Refusal ? 'own' : 'all'),
      node: { connectionWaitMs: waitingMax.ms, allBusy: tooMany },
    });
  }

  /**
   * Resolves when all changes are on the node's disk. If it rejects, the node may still have some of them, now or
   * later.
   */
  async send(delivery: Delivery): Promise<void> {
    const { sessions } = this.#options;
    if (sessions.closed) throw notUsed();
    if (this.#bytes > waitingMax.bytes) throw tooMany();
    const { changes, deadline, onLock } = delivery;
    const bytes = changes.reduce((sum, change) => sum + changeBytes(change), 0);
    // States can be merged in any order, so no delivery has to wait for another. Each change therefore gets a unique
    // dummy key, which only counts towards the size of a group.
    const keys = changes.map(() => String(this.#sent++));
    const work = { ...delivery, bytes, keys, inDoubt: () => undefined };
    this.#bytes += bytes;
    try {
      await retry((failures) => this.#queue.run({ ...work, hasFailed: failures > 0 }), {
        on: (cause) => cause instanceof Refusal && cause.mayPass && !sessions.closed,
        onRetry: (cause) =>
          isCondition((cause as Refusal).obstacle.sqlstate, 'lock_not_available') && onLock(),
        everyMs: (pauses) => jittered(backoffMs(retryBackoff, pauses)),
        deadline,
      });
    } catch (cause) {
      if (!(cause instanceof Refusal)) throw cause;
      throw cause.mayPass && isOver(deadline) ? timeOver(deadline) : cause.cause;
    } finally {
      this.#bytes -= bytes;
    }
  }

  async #run(group: readonly Waiting[]): Promise<void> {
    const { target, sessions, logger, onLost } = this.#options;
    const running = sessions.use((session) =>
      applyInParts(group, {
        node: target,
        logger,
        retries: 0,
        session: () => session,
        apply: async (all) => countRowByRow(target.name, 'delivery', (await apply(session, all)).written),
        partsOf: (all) => [all],
        left: (_all, obstacle, cause) => Promise.reject(new Refusal(obstacle, cause)),
      }),
    );
    this.#running.add(running);
    try {
      await running;
    } catch (cause) {
      if (cause instanceof Refusal) throw cause;
      const failure = classifyFailure(cause);
      if (failure.kind === 'connection' && !sessions.closed) onLost();
      throw failure.kind === 'retry' ? new Refusal(failure, cause) : cause;
    } finally {
      this.#running.delete(running);
    }
  }

  /** The sessions must be closed already, so that all waiting deliveries fail. */
  async close(): Promise<void> {
    await Promise.allSettled(this.#running);
  }
}

function apply(session: ApplySession, batch: readonly Waiting[]): Promise<ApplyCounts> {
  const topologies = new Map(batch.map(({ expected }) => [JSON.stringify(expected), expected]));
  const request: ApplyRequest = {
    kind: 'delivery',
    changes: batch.flatMap(({ changes }) => changes),
    ifDropped: 'refuse',
    lockTimeoutMs,
    sendStatements: ({ client }) =>
      awaitAll([
        ...[...topologies.values()].map((topology) => assertTopology(client, topology)),
        ...batch.map(({ read }) => read?.(client)),
      ]),
  };
  return session.withReplicationOrigin(() => applyTransaction(session, request));
}

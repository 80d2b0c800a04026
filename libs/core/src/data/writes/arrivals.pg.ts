/**
 * Waits until the change log has brought writes to one node, for requests that need the node's acknowledgement.
 *
 * All requests that wait for the node share one poll of its version tables, and one wait for its disk. A write has
 * arrived when one transaction finds that the node has seen it and expects the same replicas as the gateway, and that
 * transaction is on disk: replication commits without waiting for the disk.
 */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { CollectionStatements } from '../../replication/apply/target/collection-statements.pg.ts';
import type { ApplySession } from '../../replication/apply/target/session.pg.ts';
import { arrivedSql } from '../../replication/apply/transaction/statements.ts';
import type { KeyTexts } from '../../model/changes/change.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { int2Array, int8Array } from '../../postgres/binary-array.ts';
import { settled } from '../../postgres/settled.ts';
import { inOneAnswer } from '../../postgres/driver/pipeline.pg.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import { assertTopology, expectHolders } from '../routing/expected-topology.pg.ts';
import type { ApplySessions } from './apply-sessions.pg.ts';
import type { LogPace } from './log-pace.ts';

export interface AwaitedWrite {
  readonly collection: CollectionRow;
  readonly key: KeyTexts;
  readonly shard: ShardNumber;
  readonly dots: readonly Dot[];
}

/** For writes that cannot be sent instead. They wait until they arrive, or the caller calls these functions. */
export type Patient = Set<() => void>;

interface Waiting extends AwaitedWrite {
  readonly pace: LogPace;
  readonly beganMs: number;
  /** The nodes from which the caller needs acknowledgements. If this set has changed, the result is invalid. */
  readonly among: readonly Node[];
  /** `unknown`: the node could not be asked, which says nothing about the log. */
  readonly end: (outcome: 'arrived' | 'timedOut' | 'unknown') => void;
}

/** The maximum number of writes in one poll. */
const pollWritesMax = 1000;
const pauseMsMin = 1;

export class ArrivalPoller {
  readonly #sessions: ApplySessions;
  readonly #nodes: Nodes;
  readonly #logger: Logger;
  readonly #waiting = new Set<Waiting>();
  #isPolling = false;
  /** The time of the next poll, and the end of the pause between polls. */
  #nextMs = Infinity;
  #pausedUntilMs = -Infinity;
  #timer: NodeJS.Timeout | undefined;

  constructor(parts: { readonly sessions: ApplySessions; readonly nodes: Nodes; readonly logger: Logger }) {
    this.#sessions = parts.sessions;
    this.#nodes = parts.nodes;
    this.#logger = parts.logger;
  }

  /**
   * Resolves with true when the node has the write on its disk. Resolves with false if the log is late, if the node
   * cannot be asked, or if it knows another topology. Then the write has to be sent.
   */
  wait(write: AwaitedWrite, pace: LogPace, patient?: Patient): Promise<boolean> {
    const beganMs = performance.now();
    if ((patient === undefined && !pace.isFast(beganMs)) || this.#sessions.closed)
      return Promise.resolve(false);
    return new Promise((resolve) => {
      const end: Waiting['end'] = (outcome) => {
        if (!this.#waiting.delete(waiting)) return;
        clearTimeout(timer);
        const atMs = performance.now();
        // A long wait must not delay the first poll of later writes.
        const counts = patient === undefined || atMs - beganMs < pace.timeoutMs;
        if (outcome !== 'unknown' && counts) pace[outcome]({ atMs, tookMs: atMs - beganMs });
        resolve(outcome === 'arrived');
      };
      const waiting: Waiting = { ...write, pace, beganMs, among: this.#nodes.all, end };
      const timer = patient ? undefined : setTimeout(() => end('timedOut'), pace.timeoutMs);
      patient?.add(() => end('unknown'));
      this.#waiting.add(waiting);
      // Opening a session takes a while.
      this.#pollAt(this.#sessions.isOpen ? beganMs + pace.firstPollMs : beganMs);
    });
  }

  /** Schedules the next poll, unless an earlier one is scheduled. */
  #pollAt(dueMs: number): void {
    const atMs = Math.max(dueMs, this.#pausedUntilMs);
    if (this.#isPolling || atMs >= this.#nextMs) return;
    this.#nextMs = atMs;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => void this.#poll(), Math.max(0, atMs - performance.now()));
  }

  async #poll(): Promise<void> {
    this.#isPolling = true;
    const beganMs = performance.now();
    // All callers may have stopped waiting meanwhile.
    if (this.#waiting.size > 0) await this.#find([...this.#waiting].slice(0, pollWritesMax));
    const endedMs = performance.now();
    this.#isPolling = false;
    this.#nextMs = Infinity;
    // Polling must not cost more than the writes that it waits for.
    const [first] = this.#waiting;
    this.#pausedUntilMs = endedMs + Math.max(pauseMsMin, endedMs - beganMs, (first?.pace.usualMs ?? 0) / 4);
    for (const { beganMs: sinceMs, pace } of this.#waiting) this.#pollAt(sinceMs + pace.firstPollMs);
  }

  async #find(writes: readonly Waiting[]): Promise<void> {
    const groups = Map.groupBy(writes, ({ collection }) => collection);
    try {
      const found = await this.#sessions.use((session) => this.#findOn(session, groups));
      for (const write of found) write.end(write.among === this.#nodes.all ? 'arrived' : 'unknown');
    } catch (cause) {
      // The error may concern only one of the collections, so try each separately.
      if (groups.size > 1) for (const some of groups.values()) await this.#find(some);
      else {
        this.#logger.debug({ err: cause }, 'a node does not say which writes it has');
        for (const write of writes) write.end('unknown');
      }
    }
  }

  async #findOn(
    session: ApplySession,
    groups: ReadonlyMap<CollectionRow, readonly Waiting[]>,
  ): Promise<readonly Waiting[]> {
    const polls: (() => Promise<readonly Waiting[]>)[] = [];
    for (const [collection, writes] of groups) {
      const statements = new CollectionStatements(session, await session.catalog.table(collection.name));
      polls.push(async () => {
        const expected = expectHolders(collection, writes, this.#nodes);
        const [, found] = await settled([
          assertTopology(session.client, expected),
          findWrites(statements, writes),
        ]);
        return found;
      });
    }
    return (await inOneAnswer(session.client, () => settled(polls.map((poll) => poll())))).flat();
  }

  /** Ends the waiting of all requests. */
  close(): void {
    clearTimeout(this.#timer);
    for (const write of this.#waiting) write.end('unknown');
  }
}

async function findWrites(
  statements: CollectionStatements,
  writes: readonly Waiting[],
): Promise<readonly Waiting[]> {
  const asked = writes.flatMap((write) => write.dots.map((dot) => ({ write, dot })));
  const { rows } = await statements.run('arrived', arrivedSql(statements.table), [
    ...statements.keyArrays(asked.map(({ write }) => write.key)),
    int2Array(asked.map(({ dot }) => dot.origin)),
    int8Array(asked.map(({ dot }) => dot.counter)),
  ]);
  const places = new Set(rows[0]!['places'] as readonly number[] | null);
  const lacking = new Set(asked.filter((_, at) => !places.has(at + 1)).map(({ write }) => write));
  return writes.filter((write) => !lacking.has(write));
}

/**
 * Commits a transaction. If only one node has written, that node usually commits by itself. Otherwise each writing node
 * prepares its part, the Raft log decides, and then they commit (docs/internals/transactions.md). A transaction that
 * needs these two phases is refused if a node cannot prepare it.
 *
 * Invariant: a prepared part is rolled back only if the Raft log has aborted the transaction, or if no commit was
 * proposed. Only this code proposes commits. The replicators finish whatever this code leaves undone
 * (two-phase/).
 */
import { decideTransaction, encodeState, type Ending } from '#core/two-phase/index.ts';
import {
  bytesOfParts,
  isNotHeldText,
  leaseVoters,
  writeSetBytesMax,
  type Fence,
  type NeededLease,
  type TransactionPart,
} from '#core/topology/index.ts';
import { generationOf, leaseOfShard } from '#core/tables/writers.ts';
import { hasDemand, type Demand } from '#core/model/consistency.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { traced } from '#core/platform/observability/tracing.ts';
import { isConnectionError, isStalePlan, lacksPreparedSlot } from '#core/postgres/classify.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import type { CommitProgress } from '#core/postgres/transaction.pg.ts';
import { demandOf } from '#core/quorum/index.ts';
import { aborted, cannotPrepare, noRoomToPrepare, outcomeUnknown, preparingDisabled } from './errors.ts';
import type { CommittedRows, OperationResult } from './operations.ts';
import { commitContent, findCommitted, type Committed, type KeyAtLevel } from './outcome.ts';
import type { Participant, Use } from './participant.ts';
import type { CollectionKeys, Marker } from './port.ts';
import { hasSeveralReplicas, levelOf, type Transaction, type TransactionParts } from './transaction.ts';

export interface CommitPlan {
  /** The id that the caller knows. It begins with `uuid`. */
  readonly id: string;
  readonly uuid: string;
  readonly level: Consistency | undefined;
  readonly demand: Demand;
  /** Has no abort signal: a commit continues even if its caller disconnects. */
  readonly deadline: Deadline;
  readonly fence: Fence | undefined;
  readonly key: KeyAtLevel | null;
  /** The results of the operations, if the transaction was sent in a single request. */
  readonly results?: readonly OperationResult[];
}

/** The lease of a shard's writer, or a transaction lease. */
interface ShardLease {
  readonly resource: string;
  readonly holder: string;
  /** The epoch of the lease's writer generation. */
  readonly generation: number;
}

/**
 * The write set in the Raft log may be this many times as large as `wholeTransactionBytesMax`. A patch is small, but
 * the write set has the whole row, and Base64 adds a third.
 */
const writeSetTimes = 2;

/**
 * Commits the transaction, and ends it even on failure. Among the errors, only `write_outcome_unknown` means that the
 * transaction may have committed.
 */
export async function commit(
  parts: TransactionParts,
  transaction: Transaction,
  plan: CommitPlan,
): Promise<Committed> {
  const running = new Commit(parts, transaction, plan);
  try {
    const about = () => ({ 'pgquorum.nodes': writersOf(transaction, plan).map(({ node }) => node.name) });
    const committed = await traced('commit', about, () =>
      transaction.until(plan.deadline, () => running.run()),
    );
    await transaction.end();
    return committed;
  } catch (cause) {
    const failure = await transaction.fail(cause, plan.deadline);
    throw running.inDoubt === null ? failure : outcomeUnknown(plan.id, running.inDoubt);
  }
}

/**
 * The participants that must commit. With an idempotency key, one node commits even if no row was written, so that the
 * key is recorded. Otherwise a repeated delete could delete rows that were added after the first try.
 */
export function writersOf({ participants }: Transaction, { key }: Pick<CommitPlan, 'key'>): Participant[] {
  const writers = participants.filter(({ hasWritten }) => hasWritten);
  return writers.length === 0 && key !== null ? participants.slice(0, 1) : writers;
}

class Commit {
  /** The reason why the outcome would be unknown if the commit failed now. */
  inDoubt: string | null = null;
  readonly #parts: TransactionParts;
  readonly #plan: CommitPlan;
  readonly #writers: readonly Participant[];
  readonly #readers: readonly Participant[];
  readonly #isFenced: boolean;
  #committed: Committed;

  constructor(parts: TransactionParts, transaction: Transaction, plan: CommitPlan) {
    this.#parts = parts;
    this.#isFenced = transaction.isFenced;
    this.#plan = plan;
    this.#writers = writersOf(transaction, plan);
    this.#readers = transaction.participants.filter((participant) => !this.#writers.includes(participant));
    const { id, key, results, level = null } = plan;
    const rows = this.#writers.flatMap(rowsOf);
    const patches = this.#writers.flatMap(({ claims }) => claims.patches);
    this.#committed = {
      id,
      level,
      rows,
      ...(patches.length > 0 && { patches }),
      ...(key && { key }),
      ...(results && { results }),
    };
  }

  async run(): Promise<Committed> {
    await this.#requireDemands();
    // Check that the nodes that have only read are still connected. A lost connection means that their locks are gone.
    await awaitAll(this.#readers.map(({ transaction }) => transaction.ping()));
    const [writer, ...others] = this.#writers;
    if (others.length > 0) return this.#inTwoPhases();
    if (writer !== undefined && this.#mustSurvive(writer)) {
      if (!(await writer.transaction.allowsPrepared()))
        throw preparingDisabled('has a locking read or writes to a leased collection', [writer.node.name]);
      return this.#inTwoPhases();
    }
    if (this.#isFenced) await this.#requireLeases();
    if (writer === undefined) return { ...this.#committed, visibleOn: [] };
    await this.#inOnePhase(writer);
    return { ...this.#committed, visibleOn: [writer.node.name] };
  }

  /** The written collections whose rows must reach several copies or zones. */
  #demanding(): Use[] {
    const { demand } = this.#plan;
    const uses = this.#writers.flatMap(({ writtenUses }) => writtenUses);
    return uses.filter(({ collection }) => hasDemand(demandOf({ collection, demand })));
  }

  /** Nothing is committed if too few replicas are up for the demand. The operations have checked the level. */
  async #requireDemands(): Promise<void> {
    const { demand, deadline } = this.#plan;
    for (const { collection, written } of this.#demanding()) {
      const context = { collection, deadline, demand, level: 'one', onTimeout: 'fail' } as const;
      for (const shard of new Set(written.values().map((write) => write.shard))) {
        const error = await this.#parts.replicator.whyUnreachable(context, shard);
        if (error !== null) throw error;
      }
    }
  }

  /**
   * Whether a transaction with one writing node needs two phases anyway. If the holder of a shard's lease fails, the
   * next holder may lack its last commits, and overwrite some of their rows. Only a part of the transaction would then
   * survive. With two phases, the next holder gets the rows from the Raft log.
   *
   * A fenced transaction needs them even if its commit asks only for ONE, because a repeat may ask for more.
   */
  #mustSurvive(writer: Participant): boolean {
    const { settings, router } = this.#parts;
    return writer.writtenUses.some(
      ({ collection, holders }) =>
        (collection.writers !== undefined || holders.size > 0) &&
        hasSeveralReplicas(collection, router) &&
        (this.#isFenced || levelOf(collection, this.#plan.level, settings) !== 'one'),
    );
  }

  /**
   * Asks a majority whether the nodes still hold the leases under which the transaction has locked rows. With two
   * phases, the Raft log checks that.
   */
  async #requireLeases(): Promise<void> {
    const needed = this.#shardLeases();
    if (needed.length === 0) return;
    const current = await this.#parts.leases
      .read(needed.map(({ resource }) => resource))
      .catch((cause: unknown) => {
        throw isPgquorumError(cause)
          ? aborted('node', `its leases could not be confirmed: ${cause.detail}`)
          : cause;
      });
    const ended = needed.find(
      ({ resource, generation }) => current.get(resource)?.generation?.epoch !== generation,
    );
    if (ended !== undefined) throw aborted('node', `node ${ended.holder} no longer holds ${ended.resource}`);
  }

  async #inOnePhase(writer: Participant): Promise<void> {
    const { node, transaction } = writer;
    // Do not try to commit on a lost connection. The commit would count as sent, and its outcome would be unknown for
    // as long as the node is down.
    if (transaction.isLost)
      throw aborted('node', `the connection to node ${node.name} was lost before the commit`);
    const progress: CommitProgress = { commitSent: false, onCommit: () => node.commits.sent() };
    try {
      await transaction.commit(this.#markerOf(writer), progress);
    } catch (cause) {
      if (progress.commitSent)
        this.inDoubt = `the connection to node ${node.name} was lost during the commit`;
      throw cause;
    }
    failpoint('transaction-committed');
  }

  #markerOf({ writtenUses, epochs }: Participant): Marker {
    const { uuid, key, fence, level } = this.#plan;
    const committed = this.#committed;
    // If other nodes will wait for the dots of these versions or store them, the node's identity must be confirmed.
    // Until then, the dots of the node's versions may still change.
    const isShown =
      this.#writers.length > 1 ||
      this.#demanding().length > 0 ||
      writtenUses.some(({ collection }) => levelOf(collection, level, this.#parts.settings) !== 'one');
    const [first] = writtenUses[0]?.written.values() ?? [];
    return {
      uuid,
      // Only the record of the idempotency key stores the results: without a key, a caller cannot repeat a transaction
      // that was sent in a single request.
      answer: commitContent({ ...committed, results: undefined }),
      record: key && {
        ...key,
        content: commitContent(committed),
        hasTwoPhases: committed.hasTwoPhases === true,
      },
      writers: this.#writers.map(({ node }) => node.name),
      confirmedAs: isShown ? first!.dot.origin : null,
      fence,
      epochs,
    };
  }

  async #inTwoPhases(): Promise<Committed> {
    const { uuid: id, deadline } = this.#plan;
    const key = this.#plan.key && { request: this.#plan.key.request, bodyHash: this.#plan.key.bodyHash };
    this.#requireMajority();
    this.#committed = { ...this.#committed, hasTwoPhases: true };
    const read = await awaitAll(this.#writers.map((writer) => this.#markAndReadParts(writer)));
    const parts = read.flatMap(([, writerParts]) => writerParts);
    this.#checkSize(parts);
    failpoint('transaction-marked');
    await this.#prepare();
    failpoint('transaction-prepared');
    this.inDoubt = 'the cluster has not decided in time, because it has no leader or no majority';
    const basedOn = Math.max(...read.map(([index]) => index));
    const command = { kind: 'commit-transaction', id, basedOn, key, parts, leases: this.#leases() } as const;
    // After a redo, the rows need no wait for their level. But patches still need votes, and copies must be counted.
    const redone = this.#demanding().length > 0 ? this.#committed.rows : [];
    const forRedo = (this.#committed.patches !== undefined || redone.length > 0) && {
      redoAnswer: commitContent({ ...this.#committed, rows: [], redone, results: undefined }),
    };
    const verdict = await decideTransaction(
      this.#parts.replicas.decisions,
      { ...command, ...forRedo },
      deadline,
    );
    if (verdict === null) throw outcomeUnknown(this.#plan.id, this.inDoubt);
    failpoint('transaction-decided');
    if (!verdict.isCommitted) return this.#abort(verdict.reason!);
    const visibleOn = await this.#endAll('commit');
    failpoint('transaction-finished');
    return { ...this.#committed, visibleOn };
  }

  /** Refuses two phases if no majority is up. The prepared parts would hold their locks until a majority is back. */
  #requireMajority(): void {
    const { nodes } = this.#parts.router;
    const voters = leaseVoters(nodes.topology);
    // Witnesses count as up, because a gateway does not probe them.
    const up = voters.filter(({ name }) => nodes.byName(name)?.isUp !== false);
    if (voters.length > 0 && up.length * 2 <= voters.length)
      throw aborted(
        'node',
        `two phases need a majority of the voters, but only ${up.length} of ${voters.length} are up`,
      );
  }

  /** The write set includes the rows that users' triggers have written, because a redo runs no triggers. */
  async #markAndReadParts(writer: Participant): Promise<[index: number, parts: TransactionPart[]]> {
    const { transaction, writtenUses } = writer;
    const named = writtenUses.map(({ collection, written }) => ({ collection, ids: [...written.keys()] }));
    const [triggered, index, parts] = await awaitAll([
      transaction.readTriggeredKeys(),
      transaction.mark(this.#markerOf(writer)),
      this.#readParts(writer, named),
    ]);
    return [index, triggered.length === 0 ? parts : await this.#readParts(writer, [...named, ...triggered])];
  }

  #readParts(
    { node, transaction, writtenUses }: Participant,
    keys: readonly CollectionKeys[],
  ): Promise<TransactionPart[]> {
    const [first] = writtenUses[0]?.written.values() ?? [];
    const byCollection = Map.groupBy(
      keys.filter(({ ids }) => ids.length > 0),
      ({ collection }) => collection.name,
    );
    return awaitAll(
      [...byCollection].map(async ([collection, lists]) => {
        const ids = [...new Set(lists.flatMap((list) => list.ids))];
        const states = await transaction.readStates(lists[0]!.collection, ids, this.#plan.deadline);
        if (states?.size !== ids.length)
          throw aborted('node', `node ${node.name} cannot read the rows that the transaction has written`);
        return {
          node: node.name,
          origin: first!.dot.origin,
          collection,
          shards: [...new Set([...states.values()].map(({ shard }) => shard))],
          states: [...states.values()].map((state) => encodeState(state, node.name)),
        };
      }),
    );
  }

  #checkSize(parts: readonly TransactionPart[]): void {
    const bytes = bytesOfParts(parts);
    const max = Math.min(writeSetTimes * this.#parts.settings.wholeTransactionBytesMax, writeSetBytesMax / 2);
    if (bytes > max)
      throw new PgquorumError(
        'transaction_too_large',
        `with two phases the whole written rows go into the Raft log, and they have ${bytes} bytes there instead of ` +
          `at most ${max}; nothing was written`,
      );
  }

  async #prepare(): Promise<void> {
    try {
      await awaitAll(this.#writers.map((writer) => this.#preparePart(writer)));
    } catch (cause) {
      await this.#endAll('rollback');
      throw cause;
    }
  }

  async #preparePart({ node, transaction }: Participant): Promise<void> {
    try {
      await transaction.prepare(this.#plan.uuid);
    } catch (cause) {
      if (lacksPreparedSlot(cause)) throw noRoomToPrepare(node.name, cause);
      if (hasCondition(cause, 'feature_not_supported') && !isStalePlan(cause))
        throw cannotPrepare(node.name, cause as Error);
      throw cause;
    }
    failpoint('transaction-part-prepared');
  }

  #leases(): NeededLease[] {
    const { fence } = this.#plan;
    return fence === undefined ? this.#shardLeases() : [fence, ...this.#shardLeases()];
  }

  /**
   * The shard leases that the commit needs. A fenced transaction (transaction.ts) also needs the leases of nodes where
   * it has only read, because it relies on its locks there.
   */
  #shardLeases(): ShardLease[] {
    const using = this.#isFenced ? [...this.#writers, ...this.#readers] : this.#writers;
    const all = using.flatMap(({ node: { name: holder }, uses }) =>
      [...uses.values()].flatMap(({ collection, shards, holders }) =>
        collection.writers === undefined
          ? [...holders.values()].map(({ resource, generation }) => ({
              resource,
              holder,
              generation: generation.epoch,
            }))
          : [...shards].map((shard) => ({
              resource: leaseOfShard(collection, shard),
              holder,
              generation: generationOf(collection, { shard })!,
            })),
      ),
    );
    return [...new Map(all.map((lease) => [JSON.stringify(lease), lease])).values()];
  }

  async #abort(reason: string): Promise<Committed> {
    // Before rolling back, ask the nodes whether the transaction has committed. If this process was frozen, the Raft
    // log may have committed the transaction, and have dropped that decision since.
    const earlier = await findCommitted(this.#parts, this.#plan.uuid, this.#plan.deadline);
    if (earlier !== null) return this.#committed;
    this.inDoubt = null;
    await this.#endAll('rollback');
    const { fence } = this.#plan;
    // If the caller's own lease is over, a retry could not succeed. So report `fenced`, not `transaction_aborted`.
    if (fence !== undefined && isNotHeldText(reason, fence))
      throw new PgquorumError('fenced', `${reason}; nothing was written`);
    throw aborted('node', `the cluster has aborted the transaction: ${reason}`);
  }

  /**
   * Commits or rolls back the prepared parts. Returns the nodes on which that succeeded. On the other nodes, the
   * replicators do it later.
   */
  async #endAll(how: Ending): Promise<string[]> {
    const ended = await Promise.all(
      this.#writers.map(async ({ node, transaction }) => {
        const isEnded = await transaction.endPrepared(this.#plan.uuid, how).catch((cause: unknown) => {
          if (isConnectionError(cause)) node.noticeLoss();
          return false;
        });
        if (isEnded && how === 'commit') failpoint('transaction-part-committed');
        return isEnded ? [node.name] : [];
      }),
    );
    return ended.flat();
  }
}

const rowsOf = ({ node, uses }: Participant): CommittedRows[] =>
  [...uses.values()].flatMap(({ collection, written }) => {
    if (written.size === 0) return [];
    const generations = [...written.values()].map(({ shard }) => [
      shard,
      generationOf(collection, { shard }),
    ]);
    return {
      node: node.name,
      collection: collection.name,
      keys: [...written].map(([id, { dot }]) => [id, dot.origin, dot.counter] as const),
      ...(collection.writers && { generations: Object.fromEntries(generations) }),
    };
  });

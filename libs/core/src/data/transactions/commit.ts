/**
 * Commits a transaction. If one node has written, it usually commits by itself. Otherwise each of them prepares its
 * part, the Raft log decides, and then they commit (docs/internals/transactions.md).
 *
 * Invariant: a prepared part is rolled back only if the log has aborted the transaction, or if no commit was proposed.
 * Only this code proposes commits. The replicators finish whatever it leaves undone (cluster/transactions).
 */
import { decideTransaction, encodeState, type Ending } from '../../cluster/transactions/door.ts';
import {
  bytesOfParts,
  isNotHeldText,
  leaseVoters,
  writeSetBytesMax,
  type Fence,
  type NeededLease,
  type TransactionPart,
} from '../../cluster/topology/door.ts';
import { generationOf, shardLease } from '../../collections/writers.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { isConnectionError } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import { aborted, outcomeUnknown } from './errors.ts';
import { requireLeases, type ShardLease } from './fenced.ts';
import type { CommittedRows, OperationResult } from './operations.ts';
import { commitContent, findCommitted, type Committed, type KeyAtLevel } from './outcome.ts';
import type { Participant, Use } from './participant.ts';
import type { Marker } from './port.ts';
import { levelOf, type Transaction, type TransactionParts } from './transaction.ts';

export interface CommitPlan {
  /** The id that the caller knows. It begins with `uuid`. */
  readonly id: string;
  readonly uuid: string;
  readonly level: Consistency | undefined;
  /** Without a signal: a commit goes on if its caller leaves. */
  readonly deadline: Deadline;
  readonly fence: Fence | undefined;
  readonly key: KeyAtLevel | null;
  /** For a transaction that was sent as a whole. */
  readonly results?: readonly OperationResult[];
}

/** A patch sends little, but its state has the whole row. Base64 adds a third. */
const writeSetTimes = 2;

/** Ends the transaction in any case. Only `write_outcome_unknown` leaves open whether it has committed. */
export async function commit(
  parts: TransactionParts,
  transaction: Transaction,
  plan: CommitPlan,
): Promise<Committed> {
  const running = new Commit(parts, transaction, plan);
  try {
    const committed = await transaction.until(plan.deadline, () => running.run());
    await transaction.end();
    return committed;
  } catch (cause) {
    const failure = await transaction.fail(cause, plan.deadline);
    throw running.inDoubt === null ? failure : outcomeUnknown(plan.id, running.inDoubt);
  }
}

/** With an idempotency key, one node commits even if no row was written: a repeated delete must not find new rows. */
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
    this.#readers = transaction.participants.filter((one) => !this.#writers.includes(one));
    const { id, key, results, level = null } = plan;
    const rows = this.#writers.flatMap(rowsOf);
    this.#committed = { id, level, rows, ...(key && { key }), ...(results && { results }) };
  }

  async run(): Promise<Committed> {
    // A node that has lost its connection has also lost its locks.
    await awaitAll(this.#readers.map(({ transaction }) => transaction.ping()));
    const [writer, ...others] = this.#writers;
    if (others.length > 0 || (writer !== undefined && (await this.#mustSurvive(writer))))
      return this.#inTwoPhases();
    const leases = this.#isFenced ? this.#shardLeases() : [];
    await requireLeases(this.#parts, leases);
    if (writer === undefined) return { ...this.#committed, visibleOn: [] };
    if (leases.length > 0) this.#committed = { ...this.#committed, leases };
    await this.#inOnePhase(writer);
    return { ...this.#committed, visibleOn: [writer.node.name] };
  }

  /**
   * If the holder of a shard's lease fails, the next holder lacks its last commits, and replaces some of their rows.
   * That would leave half of the transaction. After two phases the next holder gets the rows from the log.
   */
  async #mustSurvive(writer: Participant): Promise<boolean> {
    const { settings, router, unpreparable } = this.#parts;
    const uses = writer.writtenUses;
    const isAtRisk = ({ collection, holders }: Use): boolean =>
      (collection.writers !== undefined || holders.size > 0) &&
      (collection.definition.replicationFactor ?? router.nodes.all.length) > 1 &&
      levelOf(collection, this.#plan.level, settings) !== 'one';
    return (
      uses.some(isAtRisk) && !unpreparable.has(namesOf(uses)) && (await writer.transaction.allowsPrepared())
    );
  }

  async #inOnePhase(writer: Participant): Promise<void> {
    const { node, transaction } = writer;
    // Trying the commit would count as sending it, and leave the outcome unknown for as long as the node is down.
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
    // Versions of a node that is not confirmed may still get other dots. Other nodes must not wait for the present
    // dots, or store them.
    const isShown =
      this.#writers.length > 1 ||
      writtenUses.some(({ collection }) => levelOf(collection, level, this.#parts.settings) !== 'one');
    const [first] = writtenUses[0]?.written.values() ?? [];
    return {
      uuid,
      // The caller of a whole transaction can repeat it only with a key. So only the record has the results.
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
    const read = await awaitAll(
      this.#writers.map((writer) =>
        awaitAll([writer.transaction.mark(this.#markerOf(writer)), this.#partsOf(writer)]),
      ),
    );
    const parts = read.flatMap(([, some]) => some);
    this.#checkSize(parts);
    failpoint('transaction-marked');
    await this.#prepare();
    failpoint('transaction-prepared');
    this.inDoubt = 'the cluster has not decided in time, because it has no leader or no majority';
    const basedOn = Math.max(...read.map(([index]) => index));
    const command = { kind: 'commit-transaction', id, basedOn, key, parts, leases: this.#leases() } as const;
    const verdict = await decideTransaction(this.#parts.replicas.decisions, command, deadline);
    if (verdict === null) throw outcomeUnknown(this.#plan.id, this.inDoubt);
    failpoint('transaction-decided');
    if (!verdict.isCommitted) return this.#abort(verdict.reason!);
    const visibleOn = await this.#endAll('commit');
    failpoint('transaction-finished');
    return { ...this.#committed, visibleOn };
  }

  /** Without a majority, the prepared parts would hold their locks until a majority is back. */
  #requireMajority(): void {
    const { nodes } = this.#parts.router;
    const voters = leaseVoters(nodes.topology);
    // A gateway does not probe witnesses.
    const up = voters.filter(({ name }) => nodes.byName(name)?.isUp !== false);
    if (voters.length > 0 && up.length * 2 <= voters.length)
      throw aborted(
        'node',
        `two phases need a majority of the voters, but only ${up.length} of ${voters.length} are up`,
      );
  }

  async #partsOf({ node, transaction, writtenUses }: Participant): Promise<TransactionPart[]> {
    return awaitAll(
      writtenUses.map(async ({ collection, written: rows }) => {
        const states = await transaction.readStates(collection, [...rows.keys()], this.#plan.deadline);
        if (states?.size !== rows.size)
          throw aborted('node', `node ${node.name} cannot read the rows that the transaction has written`);
        return {
          node: node.name,
          origin: [...rows.values()][0]!.dot.origin,
          collection: collection.name,
          shards: [...new Set([...rows.values()].map(({ shard }) => shard))],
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
      await awaitAll(
        this.#writers.map(async ({ transaction }) => {
          await transaction.prepare(this.#plan.uuid);
          failpoint('transaction-part-prepared');
        }),
      );
    } catch (cause) {
      await this.#endAll('rollback');
      if (this.#writers.length > 1 || !hasCondition(cause, 'feature_not_supported')) throw cause;
      this.#parts.unpreparable.add(namesOf(this.#writers[0]!.writtenUses));
      throw aborted('node', `${(cause as Error).message}, so a retry commits in one phase`, cause);
    }
  }

  #leases(): NeededLease[] {
    const { fence } = this.#plan;
    return fence === undefined ? this.#shardLeases() : [fence, ...this.#shardLeases()];
  }

  /** In a fenced transaction, the locks also matter on the nodes where it has only read. */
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
              resource: shardLease(collection, shard),
              holder,
              generation: generationOf(collection, { shard })!,
            })),
      ),
    );
    return [...new Map(all.map((one) => [JSON.stringify(one), one])).values()];
  }

  async #abort(reason: string): Promise<Committed> {
    // If this process was frozen, the log may have committed the transaction and forgotten that since.
    const earlier = await findCommitted(this.#parts, this.#plan.uuid, this.#plan.deadline);
    if (earlier !== null) return this.#committed;
    this.inDoubt = null;
    await this.#endAll('rollback');
    const { fence } = this.#plan;
    // A retry could not succeed.
    if (fence !== undefined && isNotHeldText(reason, fence))
      throw new PgquorumError('fenced', `${reason}; nothing was written`);
    throw aborted('node', `the cluster has aborted the transaction: ${reason}`);
  }

  /** Returns the nodes on which the prepared part was ended. The replicators end it on the others. */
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

const namesOf = (uses: readonly Use[]): string =>
  uses
    .map(({ collection }) => collection.name)
    .toSorted()
    .join();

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
      keys: [...written].map(([id, { dot, row }]) =>
        row?.counter === dot.counter
          ? ([id, dot.origin, dot.counter] as const)
          : ([id, dot.origin, dot.counter, row?.counter ?? null] as const),
      ),
      ...(collection.writers && { generations: Object.fromEntries(generations) }),
    };
  });

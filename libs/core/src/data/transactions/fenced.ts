/**
 * Checks the leases of a fenced transaction (see transaction.ts) that commits in one phase. With two phases, the Raft
 * log checks them.
 *
 * Invariant: such a commit is acknowledged only if no later holder can replace its rows without having seen them. This
 * is guaranteed if a majority confirms the leases after a majority has the rows. If another node has taken a lease
 * over, the replicas must instead show that the rows were not replaced.
 */
import type { LeasesRead } from '../../cluster/leases/index.ts';
import { withEach } from '../../cluster/nodes/index.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { shardLease, transactionLease } from '../../collections/writers.ts';
import { covers } from '../../model/clocks/clock.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { everyReplica } from '../../model/consistency.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import { hasRetryCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { replicaLists } from '../../replica/expected-topology.ts';
import { earlierOutcomes, type EarlierOutcome, type EarlierWrite } from '../writes/lost-writes.ts';
import { aborted, outcomeUnknown } from './errors.ts';
import type { CommittedRows } from './operations.ts';
import type { TransactionParts } from './transaction.ts';

/** The lease of a shard's writer, or a transaction lease. */
export interface ShardLease {
  readonly resource: string;
  readonly holder: string;
  /** The epoch of the lease's writer generation. */
  readonly generation: number;
}

const askMs = 2000;

async function readLeases(
  { leases }: TransactionParts,
  needed: readonly ShardLease[],
  failure: (why: string) => PgquorumError,
): Promise<{ now: LeasesRead; ended: ShardLease | undefined }> {
  const now = await leases.read(needed.map(({ resource }) => resource)).catch((cause: unknown) => {
    throw isPgquorumError(cause) ? failure(`its leases could not be confirmed: ${cause.detail}`) : cause;
  });
  return {
    now,
    ended: needed.find(({ resource, generation }) => now.get(resource)?.generation?.epoch !== generation),
  };
}

/**
 * Checks the leases before the commit. A node that is cut off must not commit a transaction that could never be
 * acknowledged.
 */
export async function requireLeases(parts: TransactionParts, needed: readonly ShardLease[]): Promise<void> {
  if (needed.length === 0) return;
  const { ended } = await readLeases(parts, needed, (why) => aborted('node', why));
  if (ended !== undefined) throw aborted('node', `node ${ended.holder} no longer holds ${ended.resource}`);
}

/**
 * Checks the leases after the commit. Call it when a majority has the rows. Throws `write_outcome_unknown` or
 * `transaction_superseded`.
 */
export async function confirmCommit(
  parts: TransactionParts,
  { id, rows, leases = [] }: { id: string; rows: readonly CommittedRows[]; leases?: readonly ShardLease[] },
  deadline: Deadline,
): Promise<void> {
  if (leases.length === 0) return;
  const { now, ended } = await readLeases(parts, leases, (why) => outcomeUnknown(id, why));
  if (ended === undefined) return;
  const outcomes: EarlierOutcome[] = [];
  for (const { collection: name, keys } of rows) {
    const collection = await parts.router.directory.get(name, deadline);
    const writes = keys.flatMap(([key, origin, last, counter = last]): EarlierWrite[] => {
      const shard = shardOf(key, collection.definition);
      return counter === null ? [] : [{ id: key, shard, dot: { origin: origin as NodeNumber, counter } }];
    });
    outcomes.push(...(await outcomesOf(parts, { collection, deadline, now }, writes)));
  }
  const lost = outcomes.filter((one) => one === 'lost').length;
  if (lost > 0)
    throw new PgquorumError(
      'transaction_superseded',
      `node ${ended.holder} has committed transaction ${id}, but failed before the commit was confirmed; later ` +
        `writes have replaced ${lost} of its ${outcomes.length} rows without having seen them`,
      { extra: { transaction: id } },
    );
  const unknown = outcomes.find(isPgquorumError);
  if (unknown !== undefined) throw outcomeUnknown(id, unknown.detail);
}

async function outcomesOf(
  { router: { nodes, replicas } }: TransactionParts,
  { collection, deadline, now }: { collection: CollectionRow; deadline: Deadline; now: LeasesRead },
  writes: readonly EarlierWrite[],
): Promise<EarlierOutcome[]> {
  if (writes.length === 0) return [];
  // First check that all replicas that are up have the writes. A replica that lacks a write may still run a transaction
  // that replaces it.
  const heldBy = (name: string): EarlierWrite[] =>
    writes.filter(({ shard }) => everyReplica(replicaLists(collection, shard, nodes)).includes(name));
  const asked = nodes.all.filter(({ isUp, name }) => isUp && heldBy(name).length > 0);
  const answers = await withEach(asked, Math.min(askMs, remainingMs(deadline)), async (node, within) => {
    const items = heldBy(node.name);
    const keys = { collection, items, deadline: within, expected: null };
    const digests = await replicas
      .of(node)
      .readVersions(keys)
      .catch((cause: unknown) => {
        if (!hasRetryCode(cause)) throw cause;
      });
    return items.every(({ id, dot }) => covers(digests?.get(id)?.seen ?? {}, dot));
  });
  const lacking = answers.find((one) => !('answer' in one && one.answer))?.node;
  if (lacking !== undefined)
    return writes.map(() => new PgquorumError('not_ready', `node ${lacking.name} lacks its rows so far`));
  const leaseOf = collection.writers === undefined ? transactionLease : shardLease;
  return earlierOutcomes(replicas, { collection, deadline, level: 'quorum', onTimeout: 'fail' }, writes, {
    guard: {
      resourceOf: (shard) => leaseOf(collection, shard),
      holderOf: (shard) => now.get(leaseOf(collection, shard))?.holder,
    },
  });
}

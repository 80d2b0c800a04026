/**
 * The outcome of a transaction that has ended: how any gateway finds the outcome on the nodes, and how the gateway
 * waits for the consistency level. Each node that has written stores a marker: a row with everything that is needed to
 * answer a repeated commit. keys.ts finds a transaction by its idempotency key.
 */
import type { Fence, TransactionKey } from '#core/topology/index.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { hasDemand, weakest, type Demand } from '#core/model/consistency.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { hasRetryCode, PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { isNodeFailure } from '#core/postgres/classify.ts';
import { deadlineIn, remainingMs, type Deadline } from '#core/postgres/deadline.ts';
import { sessionTimeoutMs } from '#core/postgres/timeouts.ts';
import {
  PatchVotes,
  tokenOfWrites,
  tokenText,
  type CommittedWrite,
  type LevelOptions,
} from '#core/quorum/index.ts';
import { outcomeUnknown, patchContested } from './errors.ts';
import type { CommittedRows, OperationResult } from './operations.ts';
import type { ClaimedPatch } from './patch-claims.ts';
import { hasSeveralReplicas, levelOf, type TransactionParts } from './transaction.ts';
import type { TransactionReplica } from './port.ts';
import { type RoutedNode } from '#core/nodes/index.ts';

/** An idempotency key, with the level that its record must reach. */
export type KeyAtLevel = TransactionKey & { readonly level: Consistency };

export interface Committed {
  readonly id: string;
  /** The level that the transaction has asked for. */
  readonly level: Consistency | null;
  readonly rows: readonly CommittedRows[];
  /** Set instead of `rows` after a redo from the Raft log. It has the rows only if the commit had a demand. */
  readonly redone?: readonly CommittedRows[];
  readonly patches?: readonly ClaimedPatch[];
  readonly key?: KeyAtLevel;
  readonly results?: readonly OperationResult[] | undefined;
  readonly hasTwoPhases?: true;
  /** The nodes on which this request, and not an earlier try, has committed a part. */
  readonly visibleOn?: readonly string[];
}

/** Serializes a commit for its markers, and for the record of its idempotency key. */
export const commitContent = (committed: Committed): string =>
  JSON.stringify({ ...committed, visibleOn: undefined });

/** False for the answer that a redo from the Raft log stores. It lacks the results. */
export const isComplete = ({ rows, patches, redone = [] }: Committed): boolean =>
  rows.length > 0 || (patches === undefined && redone.length === 0);

export interface CommitAnswer {
  readonly id: string;
  /** The level that all rows have reached. */
  readonly consistency: Consistency;
  /** The nodes that have written. If there are several, the commit had two phases. */
  readonly nodes: readonly string[];
  /** By collection. A read with the token sees the rows of the transaction. */
  readonly tokens: Readonly<Record<string, string>>;
}

const askMs = 2000;
const pollMs = 100;

/** A learner has markers only if it was demoted since they were written. So nobody waits for one that is down. */
const mayHaveMarkers = ({ router }: TransactionParts): RoutedNode[] =>
  router.nodes.all.filter((node) => node.isUp || !node.isLearner);

/** The answers of these nodes. Null stands for a node that has not answered. */
function askAll<T>(
  { replicas }: TransactionParts,
  nodes: readonly RoutedNode[],
  deadline: Deadline,
  ask: (replica: TransactionReplica, deadline: Deadline) => Promise<T>,
) {
  return Promise.all(
    nodes.map(async (node): Promise<T | null> => {
      const withinMs = Math.min(sessionTimeoutMs(node.address, askMs), remainingMs(deadline));
      try {
        return await ask(replicas.of(node), deadlineIn(withinMs, deadline.signal));
      } catch (cause) {
        if (isNodeFailure(cause) || hasRetryCode(cause)) return null;
        throw cause;
      }
    }),
  );
}

/** Finds a commit by its markers. Returns null if no node that answers has a marker of the transaction. */
export async function findCommitted(
  parts: TransactionParts,
  uuid: string,
  deadline: Deadline,
): Promise<Committed | null> {
  const found = await askAll(parts, mayHaveMarkers(parts), deadline, (replica, within) =>
    replica.readMarkers(uuid, within),
  );
  const answers = found.flatMap((nodeAnswers) => nodeAnswers ?? []);
  if (answers.length === 0) return null;
  // If a replicator has redone a commit without patches, the marker has no answer.
  const commits = answers.flatMap((answer) => (answer === null ? [] : (parseLossless(answer) as Committed)));
  return commits.find(isComplete) ?? commits[0] ?? { id: uuid, level: null, rows: [], redone: [] };
}

/** The clock of the gateway that began a transaction may be ahead by this much. */
const aheadMs = 5000;

/**
 * Settles a transaction in doubt, whose gateway is gone or does not know the outcome. Returns null if it has not
 * committed, and makes sure that it never does. If the transaction is prepared, waits until a replicator has obtained
 * the decision to commit or abort.
 */
export async function settleOutcome(
  parts: TransactionParts,
  { id, uuid, beganMs }: { readonly id: string; readonly uuid: string; readonly beganMs: number },
  deadline: Deadline,
): Promise<Committed | null> {
  let notKnown: unknown;
  const settle = async (pauses: number): Promise<Committed | 'never' | null> => {
    // The full nodes can decide alone, unless a node was demoted meanwhile. So every other round asks only them.
    const nodes = pauses % 2 === 0 ? parts.router.nodes.full : mayHaveMarkers(parts);
    const asked = nodes.map(({ name }) => name);
    const query = { uuid, asked, notBeforeMs: beganMs - aheadMs };
    const findings = await askAll(parts, nodes, deadline, (replica, within) => replica.block(query, within));
    const isCommitted = findings.includes('committed');
    const found = isCommitted ? await findCommitted(parts, uuid, deadline) : null;
    if (found !== null) return { ...found, id };
    if (!isCommitted && (findings.includes('aborted') || findings.every((finding) => finding === 'never')))
      return 'never';
    if (findings.every((finding) => finding === 'never' || finding === 'lost'))
      throw new PgquorumError(
        'transaction_not_found',
        `transaction ${id} may have committed on a database that has since been removed or replaced; read its rows ` +
          'to learn its outcome',
      );
    const silent = asked.filter((_, at) => findings[at] === null);
    const why = findings.includes('open') ? 'it is not decided yet' : `${silent.join(', ')} cannot be asked`;
    notKnown = isCommitted
      ? notYetReached(id, 'none of its nodes has made it visible yet')
      : outcomeUnknown(id, why);
    return null;
  };
  const outcome = await until(settle, { everyMs: pollMs, deadline, reserveMs: pollMs });
  if (outcome === null) throw notKnown;
  return outcome === 'never' ? null : outcome;
}

export const notYetReached = (id: string, why: string): PgquorumError =>
  new PgquorumError(
    'consistency_not_met',
    `transaction ${id} is committed, but ${why}; repeat the commit to wait longer`,
    {
      extra: { transaction: id, committed: true },
    },
  );

/** For a repeated commit that asks for more than waiting can give. */
const cannotRaise = (id: string, why: string, how: string): PgquorumError =>
  new PgquorumError('not_supported', `transaction ${id} ${why}; repeat the commit ${how}`, {
    extra: { transaction: id, committed: true },
  });

export interface AcknowledgeOptions extends Pick<LevelOptions, 'onTimeout'> {
  readonly level: Consistency | undefined;
  readonly demand: Demand;
  readonly deadline: Deadline;
  readonly fence: Fence | undefined;
}

/**
 * Waits until enough replicas have the rows. The rows must arrive through the change log: only the log delivers a
 * transaction atomically, and after the transactions on which it builds.
 *
 * Its patches also need the votes of a majority. An outvoted patch is reported, but neither sealed nor written again:
 * such a write would hold no locks, and could replace the rows of later transactions.
 */
export async function acknowledge(
  parts: TransactionParts,
  committed: Committed,
  options: AcknowledgeOptions,
): Promise<CommitAnswer> {
  const { id, redone, patches = [] } = committed;
  if (redone?.length === 0 && hasDemand(options.demand))
    throw cannotRaise(
      id,
      'was redone from the Raft log, which has no list of its rows',
      'without copies and zones',
    );
  const rows = redone ?? committed.rows;
  const nodes = [...new Set(rows.map(({ node }) => node))];
  const level = options.level ?? committed.level ?? undefined;
  const reached = await Promise.all(
    [...new Set([...rows, ...patches].map(({ collection }) => collection))].map(async (name) => {
      const ofCollection = {
        ...committed,
        rows: rows.filter(({ collection }) => collection === name),
        patches: patches.filter(({ collection }) => collection === name),
      };
      return acknowledgeIn(parts, name, ofCollection, { ...options, level }).catch((cause: unknown) => {
        if (!hasRetryCode(cause) || 'transaction' in cause.extra) throw cause;
        throw cause.code === 'write_outcome_unknown'
          ? outcomeUnknown(id, cause.detail)
          : notYetReached(id, cause.detail);
      });
    }),
  );
  return {
    id,
    consistency: weakest(reached.map((result) => result.level)) ?? level ?? parts.settings.consistencyLevel,
    nodes,
    tokens: Object.fromEntries(reached.flatMap(({ name, token }) => (token === null ? [] : [[name, token]]))),
  };
}

async function acknowledgeIn(
  { router, replicator, settings }: TransactionParts,
  name: string,
  { id, rows, patches = [], level: committedLevel, hasTwoPhases, visibleOn = [] }: Committed,
  options: AcknowledgeOptions,
): Promise<{ name: string; level: Consistency; token: string | null }> {
  const { deadline, demand, onTimeout } = options;
  const collection = await router.directory.get(name, deadline);
  const level = levelOf(collection, options.level, settings);
  // Only two phases keep a transaction whole when the writer of a shard fails (commit.ts). Waiting cannot replace them.
  const isRaised = level !== 'one' && levelOf(collection, committedLevel ?? undefined, settings) === 'one';
  if (isRaised && !hasTwoPhases && collection.writers !== undefined && hasSeveralReplicas(collection, router))
    throw cannotRaise(
      id,
      `is committed at consistency=one, which cannot be raised afterwards in the leased collection ${name}`,
      'with consistency=one',
    );
  const context = { collection, deadline, level, demand, onTimeout, fence: options.fence };
  const writes = rows.flatMap(({ node, keys, generations }) =>
    keys.map(([key, origin, counter]): CommittedWrite => {
      const shard = shardOf(key, collection.definition);
      const isVisible = visibleOn.includes(node);
      const dots = [{ origin: origin as NodeNumber, counter }];
      return {
        kind: isVisible ? 'new' : 'found',
        id: key,
        shard,
        dots,
        coordinator: node,
        generation: isVisible ? generations?.[shard] : undefined,
      };
    }),
  );
  const impossible = replicator.whyImpossible(context, [...new Set(writes.map(({ shard }) => shard))]);
  if (impossible !== null)
    throw cannotRaise(id, `is committed, but ${impossible.detail}`, 'with fewer copies or zones');
  const votes = new PatchVotes(
    { router, collection, deadline, request: { id: id.split('.')[0]! } },
    patches,
    'transaction',
  );
  if (level !== 'one') votes.askEarly();
  const [acknowledged, token] = await Promise.all([
    // With two phases, the Raft log has already checked the leases.
    replicator.awaitLog(context, writes, { checksLeases: !hasTwoPhases }),
    writes.length === 0 ? null : tokenOfWrites(context, writes, router.replicas),
  ]);
  const all = [...acknowledged.values()];
  const refusal = all.find((acknowledgement) => acknowledgement.refusal !== undefined)?.refusal;
  if (refusal !== undefined) throw refusal;
  const late = all.find(({ kind }) => kind === 'not-met');
  const shortfall = all.find((acknowledgement) => acknowledgement.shortfall !== undefined)?.shortfall;
  if (shortfall !== undefined || (late !== undefined && onTimeout === 'fail')) {
    const tooFew =
      shortfall === undefined
        ? `fewer than the ${late!.required} replicas that consistency=${level} needs had it in time`
        : `it has reached only ${shortfall} in time`;
    throw notYetReached(id, (await replicator.whyNotInKafka(rows[0]!.node)) ?? tooFew);
  }
  const answer = {
    name,
    level: weakest(all.map(({ reached }) => reached)) ?? level,
    token: tokenText(token),
  };
  if (answer.level === 'one') return answer;

  const patched = patches.map((patch) => patch.id);
  await votes.collect(patched, acknowledged);
  const outvoted = patched.find((key) => votes.verdictOf(key) === 'outvoted');
  if (outvoted !== undefined) throw patchContested(id, name, outvoted);
  if (patched.every((key) => votes.verdictOf(key) === 'safe')) return answer;
  if (onTimeout === 'fail')
    throw notYetReached(id, 'too few replicas have confirmed in time that its patches stay');
  return { ...answer, level: 'one' };
}

/**
 * Requests with an idempotency key.
 *
 * A first try looks its key up only on its coordinator, in the transaction that writes (transaction.pg.ts). So a key
 * costs no round trip. A retry may have another coordinator, which has not received the first write yet. It would
 * write again, and could undo a later write. So a request that is marked as a retry first asks all nodes, here.
 *
 * Beyond ONE a majority must answer, so an acknowledged try is always found. If a node that does not answer has a try
 * that was never acknowledged, the write is done again under the same request id, and both count as one write.
 * That id includes the hash of the body. Two bodies under one key are refused where a node sees both. Otherwise they
 * are two writes.
 */
import type pg from 'pg';
import { hasAcknowledgedSql } from '../../changelog/wal/confirmed.pg.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import { isMet, type ReplicaSets } from '../../model/consistency.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { uuidArray } from '../../postgres/binary-array.ts';
import { runPrepared } from '../../postgres/driver/statements.pg.ts';
import { keyReused, requestError } from '../../postgres/request-error.ts';
import { settled } from '../../postgres/settled.ts';
import { inOneAnswer } from '../../postgres/driver/pipeline.pg.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import { requestStatement, statement } from '../../collections/write-statements.ts';
import { GroupQueue, lastDeadline, type Grouped } from './group-queue.ts';
import { cheapGroups, classifyGroupFailure } from './shared-writes.pg.ts';
import { keyIdOf, run, type RecordedKey, type RequestIdentity } from './transaction.pg.ts';

export interface AskOptions<R> {
  readonly nodes: readonly Node[];
  /** A majority of each set must answer, unless everything is found. */
  readonly sets: ReplicaSets;
  /** The table whose versions `read` needs. */
  readonly table?: CollectionTable;
  readonly request: RequestIdentity;
  readonly deadline: Deadline;
  /** Reads what a node has recorded of the request. */
  readonly read: (client: pg.PoolClient) => Promise<readonly R[]>;
  /** True if no other node could add anything. */
  readonly isAll: (recorded: readonly R[]) => boolean;
}

interface Answer<R> {
  /** False if the node may have lost what it has acknowledged. It then does not count for a majority. */
  readonly isComplete: boolean;
  readonly bodyHashes: readonly string[];
  readonly recorded: readonly R[];
}

export interface RecallOptions extends Omit<AskOptions<RecordedKey>, 'read' | 'isAll'> {
  readonly table: CollectionTable;
  readonly keys: readonly string[];
}

/** Returns what this request has written before, by key. */
export async function recallRequest({ keys, ...options }: RecallOptions): Promise<Map<string, RecordedKey>> {
  const rows = await askAboutRequest<RecordedKey>({
    ...options,
    read: async (client) =>
      (await runPrepared<RecordedKey>(client, requestStatement(options.table, options.request.id, keys)))
        .rows,
    isAll: (recorded) =>
      keys.every((key) => recorded.some((one) => one.id === key && !one.isUnchanged && one.hlc !== null)),
  });
  const found = new Map<string, RecordedKey>();
  for (const row of rows) if (isBetter(row, found.get(row.id))) found.set(row.id, row);
  return found;
}

/**
 * Collects what the nodes have recorded of the request. Stops waiting as soon as everything is known. Until then it
 * waits for a node that is silent, until that node is found to be down: that node alone may have recorded a write which
 * others have replaced since, and the write would be done twice.
 */
export async function askAboutRequest<R>(options: AskOptions<R>): Promise<R[]> {
  const recorded: R[] = [];
  const hashes = new Set<string>();
  const complete = new Set<string>();
  let answers = 0;
  const take = async (node: Node): Promise<void> => {
    const answer = await ask(options, node);
    if (answer === null) return;
    answers += 1;
    if (answer.isComplete) complete.add(node.name);
    for (const hash of answer.bodyHashes) hashes.add(hash);
    recorded.push(...answer.recorded);
  };
  const up = options.nodes.filter((node) => node.isUp);
  const asked = (up.length > 0 ? up : options.nodes).map(take);
  await new Promise<void>((resolve, reject) => {
    for (const one of asked) one.then(() => options.isAll(recorded) && resolve(), reject);
    Promise.all(asked).then(() => resolve(), reject);
  });
  if (answers === 0 || !(isMet('quorum', options.sets, complete) || options.isAll(recorded)))
    throw new PgquorumError(
      'replicas_unavailable',
      'too few nodes could look up the idempotency key, so the request was not run',
    );
  // Two bodies may both have been written, on different nodes. The repeat of each gets its own answer.
  if (recorded.length === 0 && hashes.size > 0 && !hashes.has(options.request.bodyHash!))
    throw new PgquorumError(...keyReused);
  return recorded;
}

/**
 * Returns null if the node cannot be asked or is overloaded. The request does not fail for that, since its shards may
 * be on other nodes.
 */
async function ask<R>(
  { table, request, deadline, read }: AskOptions<R>,
  node: Node,
): Promise<Answer<R> | null> {
  let queue = queues.get(node);
  if (queue === undefined) queues.set(node, (queue = queueFor(node)));
  const question: Lookup = {
    request,
    read,
    deadline,
    keys: [request.id],
    bytes: 0,
    inDoubt: () => undefined, // a lookup writes nothing
  };
  // Waits even for a locked table: this node alone may have recorded the request.
  let busy: PgquorumError | undefined;
  const stop =
    table &&
    node.locks.watch({ collection: table.collection, access: 'read versions' }, (error) => (busy = error));
  try {
    return (await queue.run(question)).get(request.id) as Answer<R>;
  } catch (cause) {
    // A node that leaves may lose its tables at any moment.
    if (isNodeFailure(cause) || hasCode(cause, 'overloaded') || node.isAside) return null;
    throw busy ?? requestError(cause, table?.collection);
  } finally {
    stop?.();
  }
}

/** One request's lookup on a node. Lookups that wait at the same time share a transaction. */
type Lookup = Grouped & Pick<AskOptions<unknown>, 'request' | 'read'>;
type Answers = ReadonlyMap<string, Answer<unknown>>;

const queues = new WeakMap<Node, GroupQueue<Lookup, Answers>>();

const queueFor = (node: Node): GroupQueue<Lookup, Answers> =>
  new GroupQueue({
    ...cheapGroups,
    aloneMax: cheapGroups.groupsMax,
    mayShare: () => true,
    runGroup: (group, lockTimeoutMs) =>
      node.run(lastDeadline(group), (client) => answer(client, group, lockTimeoutMs)),
    runAlone: (one, lockTimeoutMs) =>
      node.run(one.deadline, (client) => answer(client, [one], lockTimeoutMs)),
    classify: classifyGroupFailure,
    node,
  });

const bodiesStatement = statement(
  `select r.request::text as request, r.body_hash from pgquorum.gateway_request r where r.request = any($1::uuid[])
   union select r.request::text, r.body_hash from pgquorum.request_record r where r.request = any($1::uuid[])`,
);

const beginStatement = statement(
  `select set_config('lock_timeout', $1, true), set_config('plan_cache_mode', 'force_generic_plan', true),
    (select ${hasAcknowledgedSql} from pgquorum.node n) as "isComplete"`,
);

/** All statements are one transaction, and get one answer. */
async function answer(
  client: pg.PoolClient,
  group: readonly Lookup[],
  lockTimeoutMs: number,
): Promise<Answers> {
  const requests = group.map(({ request }) => request);
  const [begun, bodies, ...recorded] = await inOneAnswer(client, () =>
    settled([
      run<{ isComplete: boolean }>(client, beginStatement, [String(lockTimeoutMs)]),
      run<{ request: string; body_hash: string }>(client, bodiesStatement, [
        uuidArray(requests.map(keyIdOf)),
      ]),
      ...group.map(({ read }) => read(client)),
    ]),
  );
  const hashes = Map.groupBy(bodies.rows, (row) => row.request);
  const { isComplete } = begun.rows[0]!;
  return new Map(
    requests.map((request, at) => [
      request.id,
      {
        isComplete,
        bodyHashes: hashes.get(keyIdOf(request))?.map((row) => row.body_hash) ?? [],
        recorded: recorded[at]!,
      },
    ]),
  );
}

/**
 * A record whose write is still the current version of the key (with an hlc) is better than one without. The second
 * write of a request is better than the first one (beaten-writes.pg.ts). Any write is better than none.
 */
const isBetter = (one: RecordedKey, than: RecordedKey | undefined): boolean =>
  than === undefined ||
  than.isUnchanged ||
  (!one.isUnchanged &&
    (one.origin === than.origin && one.counter !== than.counter
      ? BigInt(one.counter) > BigInt(than.counter)
      : one.hlc !== null && (than.hlc === null || BigInt(one.hlc) > BigInt(than.hlc))));

/**
 * Requests with an idempotency key.
 *
 * The first use of a key is recorded on the request's home node before anything is written. So a request with the same
 * key and another body is refused, whichever gateway it reaches. The nodes that write record it too, in case the home
 * node is down later.
 *
 * What the request wrote before is looked up on every node that answers. If a node that wrote does not answer, the
 * write is done again under the same request id, and both count as one write.
 */
import type pg from 'pg';
import type { CollectionTable } from '../../collections/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { uuidArray } from '../../postgres/binary-array.ts';
import { runPrepared } from '../../postgres/driver/statements.pg.ts';
import { requestError } from '../../postgres/request-error.ts';
import { settled } from '../../postgres/settled.ts';
import { inOneAnswer } from '../../postgres/driver/pipeline.pg.ts';
import { isNodeFailure, isOverloaded, type Node } from '../../cluster/nodes/node.pg.ts';
import { requestStatement, statement } from '../../collections/write-statements.ts';
import { GroupQueue, lastDeadline, type Grouped } from './group-queue.ts';
import { cheapGroups, classifyGroupFailure } from './shared-writes.pg.ts';
import { recordRequests, run, type RecordedKey, type RequestIdentity } from './transaction.pg.ts';

export interface AskOptions<R> {
  /** The home node first. */
  readonly nodes: readonly Node[];
  readonly table: CollectionTable;
  readonly request: RequestIdentity;
  readonly deadline: Deadline;
  /** Reads what a node has recorded of the request. */
  readonly read: (client: pg.PoolClient) => Promise<readonly R[]>;
  /** True if no other node could add anything. */
  readonly isAll: (recorded: readonly R[]) => boolean;
}

interface Answer<R> {
  readonly bodyHash: string | null;
  /** The hash was recorded just now, so it says nothing about an earlier request. */
  readonly isNew: boolean;
  readonly recorded: readonly R[];
}

export interface RecallOptions extends Omit<AskOptions<RecordedKey>, 'read' | 'isAll'> {
  readonly keys: readonly string[];
}

/** Returns what this request has written before, by key. */
export async function recallRequest({ keys, ...options }: RecallOptions): Promise<Map<string, RecordedKey>> {
  const rows = await askAboutRequest<RecordedKey>({
    ...options,
    read: async (client) =>
      (await runPrepared<RecordedKey>(client, requestStatement(options.table, options.request.id, keys)))
        .rows,
    isAll: (recorded) => keys.every((key) => recorded.some(({ id, hlc }) => id === key && hlc !== null)),
  });
  const found = new Map<string, RecordedKey>();
  for (const row of rows) if (isBetter(row, found.get(row.id))) found.set(row.id, row);
  return found;
}

/**
 * Records the request on its home node, and collects what the nodes have recorded of it. Stops waiting as soon as
 * everything is known. Until then it waits for a node that is silent, until that node is found to be down: that node
 * alone may have recorded a write which others have replaced since, and the write would be done twice.
 */
export async function askAboutRequest<R>(options: AskOptions<R>): Promise<R[]> {
  const recorded: R[] = [];
  // Replicas have what the request wrote, but only its home and its coordinators have the hash of its body. Until the
  // hash is compared, this may be a different request.
  let compared = false;
  const take = (answer: Answer<R> | null): void => {
    if (answer === null) return;
    compared ||= answer.bodyHash !== null && !answer.isNew;
    if (answer.bodyHash !== null && answer.bodyHash !== options.request.bodyHash)
      throw new PgquorumError(
        'idempotency_key_reused',
        'the first request with this Idempotency-Key had another body',
      );
    recorded.push(...answer.recorded);
  };
  const others = options.nodes.slice(1).filter((node) => node.isUp);
  const asked = [recordAtHome(options), ...others.map((node) => ask(options, node, false))].map((answer) =>
    answer.then(take),
  );
  await new Promise<void>((resolve, reject) => {
    for (const one of asked) one.then(() => compared && options.isAll(recorded) && resolve(), reject);
    Promise.all(asked).then(() => resolve(), reject);
  });
  return recorded;
}

/** Uses the first node that answers. */
async function recordAtHome<R>(options: AskOptions<R>): Promise<Answer<R>> {
  for (const home of options.nodes) {
    const answer = await ask(options, home, true);
    if (answer !== null) return answer;
  }
  throw new PgquorumError('replicas_unavailable', 'no node could store the idempotency key of the request');
}

/**
 * Returns null if the node cannot be asked or is overloaded. The request does not fail for that, since its shards may
 * be on other nodes.
 */
async function ask<R>(
  { table, request, deadline, read }: AskOptions<R>,
  node: Node,
  note: boolean,
): Promise<Answer<R> | null> {
  let queue = queues.get(node);
  if (queue === undefined) queues.set(node, (queue = queueFor(node)));
  const question: Lookup = {
    request,
    note,
    read,
    deadline,
    keys: [request.id],
    bytes: 0,
    inDoubt: () => undefined, // nothing depends on whether the request was noted
  };
  // Waits even for a locked table: this node alone may have recorded the request.
  let busy: PgquorumError | undefined;
  const stop = node.locks.watch(
    { collection: table.collection, access: 'read versions' },
    (error) => (busy = error),
  );
  try {
    return (await queue.run(question)).get(request.id) as Answer<R>;
  } catch (cause) {
    if (isNodeFailure(cause) || isOverloaded(cause)) return null;
    throw busy ?? requestError(cause, table.collection);
  } finally {
    stop();
  }
}

/** One request's lookup on a node. Lookups that wait at the same time share a transaction. */
interface Lookup extends Grouped, Pick<AskOptions<unknown>, 'request' | 'read'> {
  readonly note: boolean;
}
type Answers = ReadonlyMap<string, Answer<unknown>>;

const queues = new WeakMap<Node, GroupQueue<Lookup, Answers>>();

/** A repeat waits here for a lock while the first request is being written. */
const queueFor = (node: Node): GroupQueue<Lookup, Answers> =>
  new GroupQueue({
    ...cheapGroups,
    aloneMax: cheapGroups.groupsMax,
    mayShare: (one, other) => one.note === other.note,
    runGroup: (group, lockTimeoutMs) =>
      node.run(lastDeadline(group), (client) => answer(client, group, lockTimeoutMs)),
    runAlone: (one, lockTimeoutMs) =>
      node.run(one.deadline, (client) => answer(client, [one], lockTimeoutMs)),
    classify: classifyGroupFailure,
    allBusy: () => node.allBusy(),
  });

const bodiesStatement = statement(
  'select r.request::text as request, r.body_hash from pgquorum.gateway_request r where r.request = any($1::uuid[])',
);

/** All statements are one transaction, and get one answer. */
async function answer(
  client: pg.PoolClient,
  group: readonly Lookup[],
  lockTimeoutMs: number,
): Promise<Answers> {
  const requests = group.map(({ request }) => request);
  const [, noted, bodies, ...recorded] = await inOneAnswer(client, () =>
    settled([
      run(
        client,
        statement(
          `select set_config('lock_timeout', $1, true), set_config('plan_cache_mode', 'force_generic_plan', true)`,
        ),
        [String(lockTimeoutMs)],
      ),
      group[0]!.note ? recordRequests(client, requests) : undefined,
      run<{ request: string; body_hash: string }>(client, bodiesStatement, [
        uuidArray(requests.map(({ id }) => id)),
      ]),
      ...group.map(({ read }) => read(client)),
    ]),
  );
  const isNew = new Set(noted?.rows.map(({ request }) => request));
  const hashes = new Map(bodies.rows.map((row) => [row.request, row.body_hash]));
  return new Map(
    requests.map(({ id }, at) => [
      id,
      { bodyHash: hashes.get(id) ?? null, isNew: isNew.has(id), recorded: recorded[at]! },
    ]),
  );
}

/** A record whose write is still the current version of the key (with an hlc) is better than one without. */
const isBetter = (one: RecordedKey, than: RecordedKey | undefined): boolean =>
  than === undefined ||
  (one.hlc !== null && than.hlc === null) ||
  (one.hlc !== null && than.hlc !== null && BigInt(one.hlc) > BigInt(than.hlc));

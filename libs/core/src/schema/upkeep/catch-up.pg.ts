/**
 * Brings the collections of a node up to date after it has missed decisions. Each collection has its own transaction.
 * One that cannot be changed now records the reason, and does not hold up the others.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { peerConnection } from '../../collections/shard-map.pg.ts';
import { isUnreachable } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { lockCollections, readCollection } from '../../collections/catalog.pg.ts';
import { isPgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import type { Topology, DecidedCollection } from '../../cluster/topology/topology.ts';
import { failedOn } from '../ddl/nodes.pg.ts';
import { takesCollections, readCarriedOut, carryOutCollection } from '../create/carry-out.pg.ts';

export interface CatchUpOptions {
  /** The name of the node. */
  readonly node: string;
  readonly peers: readonly NodeAddress[];
  readonly logger: Logger;
  /** For a caller that repeats this: collection and revision -> the time before which it is not tried again. */
  readonly resting?: Map<string, number> | undefined;
}

/** Users have to wait behind a lock request that waits, so it must not wait long. */
const briefWait = { settings: { lock_timeout: '1s' } };

/** A statement that fails may have locked its table for long. It is tried again after so many times that time. */
const restFactor = 10;

/** Returns false if a collection is still behind. */
export async function catchUpCollections(
  client: pg.Client,
  topology: Topology,
  options: CatchUpOptions,
): Promise<boolean> {
  const { rows } = await client.query<{ collection: string; revision: number }>(
    'select c.collection, c.revision from pgquorum.carried_out c',
  );
  const done = new Map(rows.map(({ collection, revision }) => [collection, revision]));
  const behind = [...topology.collections.values()].filter(
    ({ name, revision }) => revision > (done.get(name) ?? 0),
  );
  if (behind.length === 0) return true;
  if (!(await takesCollections(client))) return false;
  await using peers = new Sessions(options.peers, peerConnection);
  let isDone = true;
  for (const decided of behind) {
    const attempt = `${decided.name} ${decided.revision}`;
    const beganMs = performance.now();
    if (beganMs < (options.resting?.get(attempt) ?? 0)) {
      isDone = false;
      continue;
    }
    try {
      await catchUp(client, decided, { ...options, sessions: peers });
    } catch (cause) {
      if (isUnreachable(cause)) throw cause;
      options.resting?.set(attempt, beganMs + restFactor * (performance.now() - beganMs));
      await noteProblem(client, decided, cause, options);
      isDone = false;
    }
  }
  return isDone;
}

async function catchUp(
  client: pg.Client,
  decided: DecidedCollection,
  { node, logger, sessions }: CatchUpOptions & { readonly sessions: Sessions<NodeAddress> },
): Promise<void> {
  await transactionWith(client, briefWait, async () => {
    // The proposer has this lock until it has committed. Usually nothing is left to do then.
    await lockCollections(client);
    const done = await readCarriedOut(client, decided.name);
    if (done.revision >= decided.revision) return;
    const isNew =
      decided.live !== null &&
      (done.epoch < decided.epoch || (await readCollection(client, decided.name)) === null);
    const like = isNew ? await upToDatePeer(sessions, decided) : undefined;
    const carryOut = (): Promise<void> =>
      carryOutCollection(client, decided, { node, when: 'late', like, logger });
    // The snapshot keeps the table of the peer and its number of statements together.
    await (like === undefined
      ? carryOut()
      : transactionWith(like, { isolation: 'repeatable read' }, carryOut));
    logger.info(
      { collection: decided.name },
      'brought a collection up to date that was changed without this node',
    );
  });
}

async function upToDatePeer(
  sessions: Sessions<NodeAddress>,
  decided: DecidedCollection,
): Promise<pg.Client | undefined> {
  for (const { client } of await sessions.onLive())
    if ((await readCarriedOut(client, decided.name)).revision === decided.revision) return client;
  return undefined;
}

async function noteProblem(
  client: pg.Client,
  { name: collection, revision }: DecidedCollection,
  cause: unknown,
  { node, logger }: CatchUpOptions,
): Promise<void> {
  const problem = isPgquorumError(cause) ? cause.detail : failedOn(node, cause);
  const { rowCount } = await client.query(
    `insert into pgquorum.carried_out as c (collection, problem, problem_since) values ($1, $2, clock_timestamp())
     on conflict (collection) do update set problem = $2, problem_since = coalesce(c.problem_since, clock_timestamp())
     where c.revision < $3 and c.problem is distinct from $2`,
    [collection, problem, revision],
  );
  if (rowCount === 1)
    logger.warn(
      { collection, problem },
      'a collection cannot be brought up to date yet, and will be retried',
    );
}

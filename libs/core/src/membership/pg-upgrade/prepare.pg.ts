/**
 * Prepares a node for pg_upgrade. That program drops logical slots up to Postgres 16, and from 17 on it refuses those
 * with unread WAL. Heartbeats always leave some unread WAL. So the node goes through the upgrade without slots:
 *
 * 1. The node is closed to writes, and counts as read-only.
 * 2. All peers apply what it has written.
 * 3. Its identity is marked as unconfirmed, so that no edge reads from it, and no edge begins a resync because its slot
 *    is missing.
 * 4. Its slots are dropped.
 *
 * Its replicator opens it again (membership/identity/upgraded.pg.ts). Each step may be repeated.
 */
import type pg from 'pg';
import { reconcilePublication } from '../../changelog/index.pg.ts';
import { dropSlots, newestTopology } from '../../topology/index.pg.ts';
import { cutover } from '../../nodes/index.ts';
import { nodeAddresses } from '../../topology/index.ts';
import { slotPrefix } from '../../model/names.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { timeoutSignal } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { logsOf, waitForRunningTransactions } from '../../replication/index.pg.ts';
import { readIdentity } from '../startup/survey.pg.ts';
import { unconfirmed } from '../identity/identity.ts';
import { isLogMoving, logIsMoving } from '../log-move/move.pg.ts';
import { serverSql, writesSql, type Drained, type Preparation } from '../identity/upgraded.pg.ts';

export interface PrepareOptions {
  readonly nodes: readonly NodeAddress[];
  readonly cluster: string;
  /** The name of the node to prepare. */
  readonly node: string;
  /** The timeout for each step that waits, such as for open transactions or for the peers to catch up. */
  readonly waitMs: number;
  /** Called when a step begins. */
  readonly onStep?: (step: string) => void;
}

export interface PreparedNode {
  readonly node: string;
  /** Other logical slots and prepared transactions on the server. pg_upgrade would refuse or lose them. */
  readonly obstacles: readonly string[];
}

interface Open {
  readonly node: ClusterNode;
  readonly client: pg.Client;
}

const connection = { application: 'pgquorum pg_upgrade', answerWithinMs: 30_000 };

const refused = (detail: string): PgquorumError => new PgquorumError('pg_upgrade_refused', detail);

export async function prepareForPgUpgrade(options: PrepareOptions): Promise<PreparedNode> {
  await using sessions = new Sessions(await findNodes(options), connection);
  const open = await sessions.onAll('to prepare a node for pg_upgrade');
  const all = await awaitAll(open.map((session) => identify(session, options.cluster)));
  const own = all.find(({ node }) => node.name === options.node)!;
  const peers = all.filter((candidate) => candidate !== own);
  for (const { node, client } of peers)
    if ((await readPreparation(client)) !== null)
      throw refused(`node ${node.name} is prepared already: upgrade one node at a time`);
  const before = await readPreparation(own.client);
  if (before === null && (await isLogMoving(all.map(({ node }) => node)))) throw refused(logIsMoving);
  const { rows } = await own.client.query<{ server: string }>(`select ${serverSql} as server`);
  const { server } = rows[0]!;
  if (before !== null && (before.isCancelled === true || before.server !== server))
    throw refused(`node ${options.node} waits for its replicator to open it after the last preparation`);
  if (before?.drained === undefined) await closeAndDrain(own, peers, server, options);
  options.onStep?.('dropping the replication slots');
  await own.client.query(endReadersSql);
  await dropSlots(own.client, `^${slotPrefix(options.cluster)}[0-9]+_([0-9]+|log|changes|[af]_[0-9a-f]+)$`);
  const obstacles = await own.client.query<{ text: string }>(obstaclesSql);
  return { node: options.node, obstacles: obstacles.rows.map(({ text }) => text) };
}

/** Cancels the preparation, and waits until the node accepts writes again. Returns false if it was not prepared. */
export async function cancelPgUpgrade(options: PrepareOptions): Promise<boolean> {
  await using sessions = new Sessions(await findNodes(options), connection);
  const client = await sessions.on(options.node);
  const { rowCount } = await client.query(
    `update pgquorum.node
     set pg_upgrade = case when pg_upgrade ? 'drained' then pg_upgrade || '{"isCancelled": true}' end
     where pg_upgrade is not null`,
  );
  const isOpen = async (): Promise<boolean> => (await readPreparation(client)) === null;
  if (await until(isOpen, { everyMs: 100, withinMs: options.waitMs })) return rowCount === 1;
  throw refused(`node ${options.node} is not open yet: it opens when its replicator runs`);
}

async function findNodes({ nodes, node }: PrepareOptions): Promise<readonly NodeAddress[]> {
  const found = nodeAddresses(await newestTopology(nodes), nodes);
  if (found.some(({ name }) => name === node)) return found;
  const names = found.map(({ name }) => name).join(', ');
  throw refused(`${node} is not one of the nodes (${names}); a witness needs no preparation`);
}

async function identify({ node: address, client }: Session<NodeAddress>, cluster: string): Promise<Open> {
  const { name } = address;
  const identity = await readIdentity(client);
  if (identity?.cluster !== cluster || identity.name !== name)
    throw refused(`the database at the address of ${name} is not that node of cluster ${cluster}`);
  return { client, node: { name, address, number: identity.number, spare: identity.spare } };
}

const readPreparation = async (client: pg.Client): Promise<Preparation | null> =>
  (await client.query<{ found: Preparation | null }>('select n.pg_upgrade as found from pgquorum.node n'))
    .rows[0]!.found;

/**
 * Closes the node, drains its changes and marks it as unconfirmed (steps 1 to 3 above). If a step fails, the node is
 * opened again.
 */
async function closeAndDrain(
  own: Open,
  peers: readonly Open[],
  server: string,
  options: PrepareOptions,
): Promise<void> {
  const { client } = own;
  // Wait for open transactions and for the peers while the node still accepts writes. Otherwise writers would be
  // refused for long if the peers have a backlog or do not read, or if a transaction never ends.
  options.onStep?.('waiting for open transactions, and for the other nodes to catch up');
  await waitForWriters(own, options);
  await reconcilePublication(client);
  await cutover({
    origins: logsOf([own]),
    // Do not wait for parked changes: the peer has stored them, and needs no slot to apply them.
    targets: logsOf(peers),
    catchUpMs: options.waitMs,
    drainMs: options.waitMs,
    refuse: (lags) =>
      refused(
        `not all changes of node ${options.node} have reached ${lags.map(({ target }) => target).join(' and ')}: ` +
          'pgquorum status says why',
      ),
    fence: (inside: (closed: Closed) => Promise<void>) => whileClosed(own, { ...options, server }, inside),
    commit: async (closed, [barrier]) => {
      const drained: Drained = { ...closed, position: barrier!.position };
      const { rowCount } = await client.query(
        `update pgquorum.node n set pg_upgrade = $1, started = null, identity_problem = $2
         where case when n.pg_upgrade is not null and ${writesSql} = $3
           then setval('pgquorum.unconfirmed_us', 0) = 0 end`,
        [{ server, drained } satisfies Preparation, unconfirmed.prepared, drained.writes],
      );
      if (rowCount === 0) throw refused(`node ${options.node} was written or opened meanwhile: try again`);
    },
  });
}

type Closed = Omit<Drained, 'position'>;

/** Closes the node to writes, and runs `inside`. The node stays closed afterwards, unless `inside` throws. */
async function whileClosed(
  own: Open,
  options: PrepareOptions & Pick<Preparation, 'server'>,
  inside: (closed: Closed) => Promise<void>,
): Promise<void> {
  const { client } = own;
  options.onStep?.(`closing ${options.node} to writes`);
  await client.query('update pgquorum.node set pg_upgrade = $1', [{ server: options.server }]);
  try {
    await waitForWriters(own, options);
    const { rows } = await client.query<Closed>(
      `select ${writesSql} as writes, pg_snapshot_xmin(pg_current_snapshot())::text as xid,
        array(select r.name from pgquorum.repartitioned() r) as repartitioned from pgquorum.node n`,
    );
    // Wait again: a transaction with an old snapshot does not see that the node is closed, and may have written since.
    await waitForWriters(own, options);
    await inside(rows[0]!);
  } catch (cause) {
    await client.query(`update pgquorum.node set pg_upgrade = null where not pg_upgrade ? 'drained'`);
    throw cause;
  }
}

async function waitForWriters({ node, client }: Open, { waitMs, onStep }: PrepareOptions): Promise<void> {
  const signal = timeoutSignal(waitMs);
  const onWaiting = (text: string): void => onStep?.(`waiting: ${text.slice(text.indexOf(';') + 2)}`);
  try {
    await waitForRunningTransactions(client, signal, { node, onWaiting });
  } catch (cause) {
    if (!signal.aborted) throw cause;
    throw refused(`a transaction on the server of node ${node.name} has not ended: end it, and try again`);
  }
}

/**
 * SQL: ends pgquorum's WAL senders. One of them may have started while the node was still confirmed, and not yet have
 * acquired its slot.
 */
const endReadersSql = `select pg_terminate_backend(a.pid, 5000) from pg_stat_activity a
  where a.backend_type = 'walsender' and a.datname = current_database() and a.usename = current_user
    and starts_with(a.application_name, 'pgquorum ')`;

const obstaclesSql = `select
    format('the logical slot %s in database %I: let its reader finish, or drop it', s.slot_name, s.database) as text
    from pg_replication_slots s where s.slot_type = 'logical' and not s.temporary
  union all select format('the prepared transaction %L in database %I: commit it, or roll it back', p.gid, p.database)
    from pg_prepared_xacts p
  order by 1`;

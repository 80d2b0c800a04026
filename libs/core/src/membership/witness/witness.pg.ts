/**
 * Adds, serves and removes witnesses. A witness is a database that votes and holds no rows, so that two nodes can
 * decide while one of them is down. It gets the same schema as a node, but uses only the tables of the control plane.
 * So it needs no pgvector, no logical WAL and no REPLICATION. Every step may be repeated.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { randomId } from '../../platform/runtime.ts';
import { isDatabaseError } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { migrate } from '../../postgres/migrate.pg.ts';
import { mayRun, trials } from '../../postgres/rights.pg.ts';
import { decideOrRegroup } from '../startup/initialize.pg.ts';
import { leaveTables } from '../leaving/left.pg.ts';
import { hasKnownPassword } from '../../postgres/passwords.ts';
import {
  latestStatus,
  nodeNamed,
  isSameAddress,
  openAddress,
  storedAddress,
  presentNodes,
  wantedVoters,
  type MemberStatus,
  type Topology,
  type TopologyNode,
} from '../../topology/index.ts';
import {
  beginTopology,
  decideOn,
  hasTopologyTables,
  newestTopology,
  readMemberStatus,
  TopologyStore,
} from '../../topology/index.pg.ts';

export interface WitnessOptions {
  readonly cluster: string;
  /** The nodes with data. */
  readonly nodes: readonly NodeAddress[];
  /** Who requests the change. It is recorded in the history of the cluster's decisions. */
  readonly by?: string;
}

const connection = { application: 'pgquorum witness', patience: 'brief', answerWithinMs: 30_000 } as const;
/** Replicators notice within this time that a witness was removed. */
const servedAfterwardsMs = 5000;

/**
 * Adds a witness, and waits until it is a voter. Does not wait if the cluster has enough voters without it. If a new
 * witness cannot be added, it is taken out of the topology again, and its schema is dropped.
 */
export async function addWitness(witness: NodeAddress, options: WitnessOptions): Promise<Topology> {
  const { cluster, nodes, by } = options;
  const { name } = witness;
  const url = storedAddress(witness.url, hasKnownPassword(witness.url, nodes));
  // Log in as all processes will from now on, so that a password that only the request has is refused here.
  const address = { ...witness, url: openAddress(url, nodes) };
  await using store = new TopologyStore(nodes);
  let topology = await store.read();
  const there = nodeNamed(topology, name);
  if (there !== undefined && (there.role !== 'witness' || !isSameAddress(there.url!, url)))
    throw new PgquorumError('node_exists', `${there.role === 'witness' ? 'witness' : 'node'} ${name}`);
  if (there !== undefined && there.change !== null)
    throw new PgquorumError('membership_busy', `witness ${name} is being removed`);
  if (there === undefined) await store.requireMajority();
  const attempt = randomId();
  let isPrepared = false;
  try {
    const member = await withConnection(address, connection, async (client) => {
      await prepare(client, name, { cluster, topology });
      isPrepared = true;
      if (there === undefined)
        topology = await store.propose({ ...witness, kind: 'add-node', url, role: 'witness', attempt }, by);
      const { member } = nodeNamed(topology, name)!;
      await beginTopology(client, topology, { cluster, name, member });
      return member;
    });
    const { voters } = latestStatus(await store.members())!;
    if (wantedVoters(topology, voters).includes(member)) await store.untilVoter(member);
    return topology;
  } catch (cause) {
    // Roll back only what this request has begun. `node_exists` means that another request has added the witness.
    if (there !== undefined || !isPrepared || hasCode(cause, 'node_exists')) throw cause;
    await store.release();
    await rollBack(witness, attempt, options).catch((undoing: unknown) => {
      if (!hasCode(undoing, 'replicas_unavailable')) throw undoing;
      throw new PgquorumError(
        'replicas_unavailable',
        `witness ${name} could not be added, and the cluster cannot decide now to remove it again: repeat the ` +
          `request, or remove the witness with pgquorum nodes remove ${name}`,
        { cause },
      );
    });
    throw cause;
  }
}

async function rollBack(witness: NodeAddress, attempt: string, options: WitnessOptions): Promise<void> {
  const { name } = witness;
  const topology = await decideOn(options.nodes, { kind: 'cancel-join', name, attempt }, options.by);
  if (nodeNamed(topology, name)?.role === 'witness') await removeWitness(name, options);
  // Drop the schema only if it has no topology, because then no witness or node uses it.
  await dropSchema(witness, options, (status) => status === null);
}

/**
 * For the replicator that serves a witness: brings its schema up to date, and sets it up again if its database is new.
 * That is safe, because its Raft member then asks the other members what it may have promised before its database was
 * replaced. Returns the address of the witness.
 */
export async function openWitness(
  { member, name }: Pick<TopologyNode, 'member' | 'name'>,
  { cluster, nodes }: WitnessOptions,
): Promise<NodeAddress> {
  const topology = await newestTopology(nodes);
  const witness = nodeNamed(topology, name);
  if (witness?.member !== member) throw new PgquorumError('not_ready', `witness ${name} was removed`);
  const address = addressOf(witness, nodes);
  await withConnection(address, connection, async (client) => {
    await prepare(client, name, { cluster, topology });
    await beginTopology(client, topology, { cluster, name, member });
  });
  return address;
}

const addressOf = (
  { name, zone, weight, url }: TopologyNode,
  nodes: readonly NodeAddress[],
): NodeAddress => ({
  name,
  zone,
  weight,
  url: openAddress(url!, nodes),
});

/** Throws `preflight_failed` if the database cannot be this witness. */
async function prepare(
  client: pg.Client,
  name: string,
  { cluster, topology }: { readonly cluster: string; readonly topology: Topology },
): Promise<void> {
  const unfit = (what: string): PgquorumError =>
    new PgquorumError('preflight_failed', `witness ${name}: ${what}`);
  const { rows } = await client.query<{ version: number; standby: boolean }>(
    `select current_setting('server_version_num')::int as version, pg_is_in_recovery() as standby`,
  );
  const { version, standby } = rows[0]!;
  if (version < 160000) throw unfit(`Postgres 16 or newer is needed, but this server has ${version}`);
  if (standby) throw unfit('the server is a standby, but a witness must be able to write');
  if (!(await mayRun(client, trials.createSchema)))
    throw unfit('the role may not create a schema: grant create on database <database> to <role>');
  const status = (await hasTopologyTables(client)) ? await readMemberStatus(client) : null;
  if (status !== null) {
    const owner = status.cluster === cluster ? topology.nodes.get(String(status.member)) : undefined;
    const isOurs = owner?.role === 'witness' && owner.name === status.name;
    if (isOurs && owner.removed) await leaveTables(client, cluster, name);
    else if (!isOurs || owner.name !== name)
      throw unfit(`the database belongs to ${status.name} of cluster ${status.cluster}: create another one`);
  }
  await migrate(client);
}

/**
 * Removes a witness, which does not have to be reachable. If it is reachable, the schema pgquorum is dropped from its
 * database.
 */
export async function removeWitness(name: string, options: WitnessOptions): Promise<void> {
  const witness = await retire(name, options);
  const isOwn = (status: MemberStatus | null): boolean =>
    status?.member === witness.member && status.name === name;
  await dropSchema(addressOf(witness, options.nodes), options, isOwn);
}

async function dropSchema(
  witness: NodeAddress,
  { cluster }: WitnessOptions,
  isMeant: (status: MemberStatus | null) => boolean,
): Promise<void> {
  try {
    await withConnection(witness, connection, async (client) => {
      if (!isMeant(await readMemberStatus(client))) return;
      const isIdle = async (): Promise<boolean> => (await readMemberStatus(client))?.isRunning !== true;
      await until(isIdle, { everyMs: 100, withinMs: servedAfterwardsMs });
      await leaveTables(client, cluster, witness.name);
    });
  } catch (cause) {
    // Ignore the failure. A schema that stays does no harm, and is replaced if the database becomes a witness again.
    if (!hasCode(cause, 'table_busy') && !isDatabaseError(cause)) throw cause;
  }
}

async function retire(name: string, { nodes, by }: WitnessOptions): Promise<TopologyNode> {
  await using store = new TopologyStore(nodes);
  const reached = await store.members();
  const topology = await store.read();
  const witness = nodeNamed(topology, name);
  if (witness?.role !== 'witness') throw new PgquorumError('node_not_found', `witness ${name}`);
  const answers = (member: number): boolean => reached.some((status) => status.member === member);
  // No row depends on a witness. So if only witnesses are missing, the nodes may go on without a majority.
  const dataNodes = presentNodes(topology).filter(
    ({ role, change }) => role !== 'witness' && change !== 'lost',
  );
  const mayRegroup = !answers(witness.member) && dataNodes.every(({ member }) => answers(member));
  const others = latestStatus(reached)!.voters.filter((member) => member !== witness.member);
  const answering = others.filter(answers);
  if (answering.length * 2 <= others.length && !mayRegroup)
    throw new PgquorumError(
      'replicas_unavailable',
      `only ${answering.length} of the other ${others.length} voters can be reached, so the cluster needs the vote ` +
        `of witness ${name}`,
    );
  const job = randomId();
  const begin = { kind: 'begin-removal', name, lost: false, job } as const;
  try {
    // A node that has restarted may be waiting for an answer from the unreachable witness. Let that node continue
    // without the answer.
    if (mayRegroup) await store.resume(by);
    await store.propose(begin, by);
  } catch (cause) {
    if (!mayRegroup || !hasCode(cause, 'replicas_unavailable')) throw cause;
    await store.release();
    const remaining = reached.filter(({ member }) => dataNodes.some((node) => node.member === member));
    await decideOrRegroup(
      remaining.map(({ address }) => address),
      begin,
      { by },
    );
  }
  await store.untilNoVoter(witness.member);
  await store.propose({ kind: 'remove-node', name, job }, by);
  await store.propose({ kind: 'forget-address', name }, by);
  return witness;
}

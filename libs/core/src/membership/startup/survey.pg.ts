/**
 * Finds out which database answers at each node address in the settings and in the topology. This survey brings the
 * schema of the cluster's nodes up to date, and changes nothing else. A database of another cluster or of a removed
 * node is not touched, and neither is any database if this program does not know the version of the cluster.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import type { LogKind } from '../../model/names.ts';
import type { FoundNode } from '../../model/node-numbers.ts';
import { isKind } from '../../postgres/classify.ts';
import { withConnection, describeOther } from '../../postgres/connect.pg.ts';
import { withWatchdog } from '../../postgres/watchdog.pg.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { migrate, missingMigrations } from '../../postgres/migrate.pg.ts';
import { reconcileDumpRights } from '../../tables/dump-rights.pg.ts';
import { renewTriggers } from '../../tables/renew-triggers.pg.ts';
import {
  isRemovedNumber,
  movesToKafka,
  nodeAddresses,
  nodeNamed,
  noTopology,
  requireUsable,
  type Topology,
} from '../../topology/index.ts';
import { hasTopologyTables, readTopology } from '../../topology/index.pg.ts';
import { takesCollections } from '../../ddl/index.pg.ts';
import { checkServer } from '../preflight/check-server.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';

export interface SurveyOptions {
  readonly nodes: readonly NodeAddress[];
  readonly cluster: string;
  readonly log: LogKind;
  /**
   * Name of a node that is added while the cluster runs. Its address is kept in the survey, even if a removed node had
   * the same name.
   */
  readonly adding?: string;
}

export interface Identity extends FoundNode {
  readonly cluster: string;
  readonly zone: string;
  readonly log: string;
  readonly joining: boolean;
}

export interface SurveyEntry {
  readonly address: NodeAddress;
  /** Why the database at the address cannot be used as this node now. Null if it can. */
  readonly problem: unknown;
  /** Null for a database that was never a node. */
  readonly identity: Identity | null;
  /** Whether the node has its topology and receives the changes of the others. */
  readonly isSetUp: boolean;
  readonly topology: Topology;
}

export interface Survey {
  /** The newest topology that was found. It has no nodes if the cluster is not initialized yet. */
  readonly topology: Topology;
  /** The listed nodes without those that were removed, and the other nodes of the topology. */
  readonly entries: readonly SurveyEntry[];
}

const connection = { application: 'pgquorum opening', patience: 'brief' } as const;

export async function survey(options: SurveyOptions): Promise<Survey> {
  const found = new Map<string, SurveyEntry>();
  let topology = noTopology;
  for (let addresses = options.nodes; ;) {
    const fresh = addresses.filter(({ name }) => !found.has(name));
    if (fresh.length === 0) {
      requireUsable(topology);
      const entries = addresses.map(({ name }) => judged(found.get(name)!, topology, options));
      return { topology, entries: await Promise.all(entries.map(migrated)) };
    }
    for (const entry of await Promise.all(fresh.map((address) => surveyNode(address, options)))) {
      found.set(entry.address.name, entry);
      if (entry.topology.index > topology.index) topology = entry.topology;
    }
    addresses = nodeAddresses(topology, options.nodes, options.adding);
  }
}

const reaching = <T>(address: NodeAddress, work: (client: pg.Client) => Promise<T>): Promise<T> =>
  withConnection(address, connection, (client) =>
    withWatchdog([{ node: address, client }], () => work(client)),
  );

const unknown = { identity: null, isSetUp: false, topology: noTopology };

const surveyNode = (address: NodeAddress, { cluster }: SurveyOptions): Promise<SurveyEntry> =>
  reaching(address, (client) =>
    readSurveyEntry(client, address, cluster).catch(async (cause: unknown) => {
      // A check of the migrations may explain why the table or column is missing.
      if (hasCondition(cause, 'undefined_table', 'undefined_column')) await missingMigrations(client);
      throw cause;
    }),
  ).catch((problem: unknown) => ({
    ...unknown,
    address,
    problem,
  }));

/** Null for a database that is not a node. */
export async function readIdentity(client: pg.Client): Promise<Identity | null> {
  if (!(await hasTopologyTables(client))) return null;
  const { rows } = await client.query<Identity>(
    'select cluster, name, number, spare, zone, log, joining_since is not null as joining from pgquorum.node',
  );
  return rows[0] ?? null;
}

/** A database with a topology but no identity is a witness, because a node gets its identity before its topology. */
const isWitness = async (client: pg.Client): Promise<boolean> =>
  (await hasTopologyTables(client)) &&
  (await client.query('select from pgquorum.topology where not exists (select from pgquorum.node)'))
    .rowCount === 1;

/** Throws `node_misfit` if the database belongs to another node. */
export async function readSurveyEntry(
  client: pg.Client,
  address: NodeAddress,
  cluster: string,
): Promise<SurveyEntry> {
  const { name } = address;
  const identity = await readIdentity(client);
  if (identity === null && (await isWitness(client)))
    throw new PgquorumError('node_misfit', `node ${name}: the database at its address belongs to a witness`);
  if (identity === null) return { ...unknown, address, problem: null };
  if (identity.cluster !== cluster || identity.name !== name)
    throw new PgquorumError('node_misfit', `node ${name}: ${describeOther(identity, { cluster, name })}`);
  const topology = await readTopology(client);
  return {
    address,
    problem: null,
    identity,
    topology,
    isSetUp: topology.index > 0 && (await takesCollections(client)),
  };
}

/** Adds the problems that only the topology shows. Throws if the settings do not fit the cluster. */
export function judged(entry: SurveyEntry, topology: Topology, { cluster, log }: SurveyOptions): SurveyEntry {
  const { address, identity } = entry;
  const { name } = address;
  if (entry.problem !== null) return entry;
  if (identity?.log === 'kafka' && log === 'wal')
    throw new PgquorumError(
      'node_misfit',
      `node ${name} has the change log kafka, but the settings say wal: set PGQUORUM_KAFKA_BROKERS to its brokers`,
    );
  if (identity?.log === 'wal' && log === 'kafka' && !movesToKafka(topology))
    throw new PgquorumError(
      'node_misfit',
      `node ${name} has the change log wal, but the settings say kafka: unset PGQUORUM_KAFKA_BROKERS. To move ` +
        'the cluster to Kafka, run pgquorum move-to-kafka before you set it',
    );
  // A new database cannot replace the database of a node: nobody would send the changes that only the old database had.
  // A replacement is allowed only in a cluster without collections, where there never were any changes.
  const isReplaced =
    identity === null && nodeNamed(topology, name)?.joining === null && topology.collections.size > 0;
  const isRemoved = identity !== null && isRemovedNumber(topology, identity.number);
  if (!isReplaced && !isRemoved) return entry;
  const problem = `node ${name}: ${describeOther(identity, { cluster, name })}`;
  return { ...entry, problem: new PgquorumError(isRemoved ? 'node_removed' : 'node_misfit', problem) };
}

async function migrated(entry: SurveyEntry): Promise<SurveyEntry> {
  if (entry.problem !== null || entry.identity === null) return entry;
  try {
    await reaching(entry.address, (client) => updateSchema(client, entry.address));
    return entry;
  } catch (problem) {
    // Do not start after a failed migration, because the process would use the node with its old schema. But a node
    // that cannot write only counts as down.
    const hasFailed = hasCode(problem, 'migration_failed');
    if (hasFailed && !isKind(problem.cause, 'unwritable')) throw problem;
    return { ...entry, problem };
  }
}

/**
 * Runs the missing migrations on a node that was down when the processes of a new release started. Does nothing if
 * another database is at its address.
 */
export async function catchUpSchema(node: NodeAddress, cluster: string): Promise<void> {
  await reaching(node, async (client) => {
    const identity = await readIdentity(client);
    if (identity?.cluster !== cluster || identity.name !== node.name) return;
    if ((await missingMigrations(client)).length > 0) await updateSchema(client, node);
  });
}

export async function updateSchema(client: pg.Client, node: NodeAddress): Promise<void> {
  await checkServer(client, node);
  await migrate(client);
  await renewTriggers(client);
  await reconcileDumpRights(client);
}

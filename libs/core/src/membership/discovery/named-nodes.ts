/**
 * Turns the databases that DNS names into the list of nodes that PGQUORUM_NODES would give. Pure.
 *
 * Invariant: DNS only gives addresses. If one of the databases is a node of a cluster, the list has only nodes of that
 * cluster, with name, zone and weight from the topology. New databases are listed only to initialize a cluster, and
 * only if all records answer and there are exactly as many as PGQUORUM_DISCOVERY_INITIAL_NODES says. The count is
 * checked because a DNS answer may be incomplete.
 */
import { type NodeAddress, nodeNamePattern } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { isRemovedNumber, nodeNamed, type Topology } from '../../topology/index.ts';

export interface DnsRecord {
  /** The target of an SRV record, or the address of an A or AAAA record. */
  readonly host: string;
  readonly port: number;
  readonly url: string;
}

export interface Database extends DnsRecord {
  /** Identifies the database. It is the same at all addresses of one database. */
  readonly key: string;
  /** Null if the database is not a node. */
  readonly identity: { readonly cluster: string; readonly name: string; readonly number: number } | null;
  readonly topology: Topology;
}

/** A record whose database cannot be used now, and why. */
export interface Unusable extends DnsRecord {
  readonly problem: string;
}

export interface Discovered {
  readonly nodes: readonly NodeAddress[];
  readonly ignored: readonly Unusable[];
}

export interface Expected {
  readonly cluster: string;
  /** The number of databases with which a new cluster is initialized. Undefined if none may be initialized. */
  readonly initialNodes: number | undefined;
}

export const placeOf = ({ host, port }: DnsRecord): string => `${host} port ${port}`;

export function namedNodes(answers: readonly (Database | Unusable)[], expected: Expected): Discovered {
  const unusable = answers.filter((answer) => 'problem' in answer);
  const reached = answers.filter((answer) => 'key' in answer);
  const databases = reached.filter(
    (database) => database === reached.find(({ key }) => key === database.key),
  );
  const [newest] = databases.toSorted((a, b) => b.topology.index - a.topology.index);
  if (newest === undefined) throw failed('no database that DNS names can be used', unusable);
  for (const database of databases) checkCluster(database, newest, expected.cluster);
  const { topology } = newest;
  if (topology.index === 0) return { nodes: initialNodes(databases, unusable, expected), ignored: [] };
  const nodes = new Map<string, Database & NodeAddress>();
  const ignored = [...unusable];
  for (const database of databases) {
    const { identity } = database;
    const isRemoved = identity !== null && isRemovedNumber(topology, identity.number);
    const node = identity === null || isRemoved ? undefined : nodeNamed(topology, identity.name);
    if (node === undefined) {
      const problem = isRemoved ? 'its node was removed' : 'it holds no data of the cluster';
      ignored.push({ ...database, problem });
      continue;
    }
    const { name, zone, weight } = node;
    const twin = nodes.get(name);
    if (twin !== undefined)
      throw misfit(
        `the databases at ${placeOf(twin)} and at ${placeOf(database)} both say they are node ${name}`,
      );
    nodes.set(name, { ...database, name, zone, weight });
  }
  if (nodes.size === 0) throw failed('no database that DNS names is a node that can be used', ignored);
  return {
    nodes: [...nodes.values()].map(({ name, url, zone, weight }) => ({ name, url, zone, weight })),
    ignored,
  };
}

function failed(what: string, unusable: readonly Unusable[]): PgquorumError {
  const reasons = unusable.map((answer) => `${placeOf(answer)}: ${answer.problem}`).join('; ');
  return new PgquorumError('discovery_failed', reasons === '' ? what : `${what} (${reasons})`);
}

const misfit = (what: string): PgquorumError =>
  new PgquorumError('node_misfit', `${what}: remove the wrong record from DNS`);

/**
 * Throws if the database belongs to another cluster. Two clusters may have the same id, but then their topologies
 * differ in the entry of a node that both list.
 */
function checkCluster(database: Database, newest: Database, cluster: string): void {
  const { identity, topology } = database;
  if (identity !== null && identity.cluster !== cluster)
    throw misfit(
      `the database at ${placeOf(database)} belongs to cluster ${identity.cluster}, but PGQUORUM_CLUSTER is ${cluster}`,
    );
  const differs = [...topology.nodes].some(([member, { name, url }]) => {
    const other = newest.topology.nodes.get(member);
    return other?.name !== name || (url !== null && other.url !== null && url !== other.url);
  });
  if (differs)
    throw misfit(
      `the databases at ${placeOf(newest)} and at ${placeOf(database)} belong to two clusters with the id ${cluster}`,
    );
}

function initialNodes(
  databases: readonly Database[],
  unusable: readonly Unusable[],
  { initialNodes: wanted }: Expected,
): NodeAddress[] {
  const { length } = databases;
  // Do not initialize a cluster while a database does not answer: it may be a node of an existing cluster.
  if (unusable.length > 0)
    throw failed(
      'no node of a cluster was found, and to initialize one, all databases must be usable',
      unusable,
    );
  if (wanted === undefined)
    throw failed(
      `none of the ${length} databases that DNS names is a node: to initialize a cluster, ` +
        'set PGQUORUM_DISCOVERY_INITIAL_NODES',
      [],
    );
  if (length !== wanted)
    throw failed(`DNS names ${length} databases, but PGQUORUM_DISCOVERY_INITIAL_NODES is ${wanted}`, []);
  return initialNames(databases).map((name, at) => ({
    // Keep the name that an interrupted initialization may have given to the database.
    name: databases[at]!.identity?.name ?? name,
    url: databases[at]!.url,
    zone: 'default',
    weight: 1,
  }));
}

/**
 * Returns the shortest names that differ for all initial nodes: the first labels of the host, with the port if needed.
 */
function initialNames(databases: readonly Database[]): string[] {
  const nameOf = ({ host, port }: Database, labels: number, withPort: boolean): string => {
    const isAddress = /^[\d.]+$|:/.test(host);
    const parts = isAddress ? host.split(/[.:]+/).slice(-4) : host.split('.').slice(0, labels);
    const name = [...parts.filter((part) => part !== ''), ...(withPort ? [port] : [])].join('-');
    return /^[a-z]/.test(name) && !isAddress ? name : `n-${name}`;
  };
  const names = [false, true]
    .flatMap((withPort) =>
      [1, 2, 3].map((labels) => databases.map((database) => nameOf(database, labels, withPort))),
    )
    .find((all) => new Set(all).size === all.length && all.every((name) => nodeNamePattern.test(name)));
  if (names === undefined)
    throw failed(
      `the hosts ${databases.map(({ host }) => host).join(', ')} give no distinct node names of at most 32 ` +
        'characters: initialize the cluster with PGQUORUM_NODES',
      [],
    );
  return names;
}

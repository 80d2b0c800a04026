/**
 * Names of publications, slots, replication origins and Kafka topics. Names that are global to a server contain the
 * name of the cluster, because a server may have databases of several clusters. Pure.
 */
import type { NodeNumber } from './clocks/dot.ts';

export const publicationName = 'pgquorum';
/** The publication without the tables of sharded collections. */
export const thinPublicationName = 'pgquorum_thin';
export const publicationNames = [publicationName, thinPublicationName];
/**
 * An edge is the replication from one node to another. A `thin` edge reads the thin publication
 * (topology/edges.ts).
 */
export type EdgeKind = 'full' | 'thin';
/** The tables of the schema pgquorum that are in the publication, apart from the version tables. */
export const ownPublishedTables = [
  'heartbeat',
  'conflict',
  'gap',
  'schema_change',
  'transaction_writers',
  'request_record',
  'port_commit',
];

const forSlot = (cluster: string): string => cluster.replaceAll('-', '_');

/** The beginning of all slot names of a cluster. */
export const slotPrefix = (cluster: string): string => `pgquorum_${forSlot(cluster)}_`;

/** The slot on `origin` that `target` reads. */
export const edgeSlot = (cluster: string, origin: NodeNumber, target: NodeNumber): string =>
  `${slotPrefix(cluster)}${origin}_${target}`;

/** The slot on `origin` from which its Kafka topic is fed. */
export const logSlot = (cluster: string, origin: NodeNumber): string => `${slotPrefix(cluster)}${origin}_log`;

/**
 * The slot on `origin` that keeps changes for the consumers of change streams
 * (features/change-streams/streams/anchor.pg.ts).
 */
export const anchorSlot = (cluster: string, origin: NodeNumber): string =>
  `${slotPrefix(cluster)}${origin}_changes`;

/**
 * A temporary slot on `origin` for one reader of its changes. `suffix` is in hex. The name has at most 63 characters
 * for every cluster name.
 */
export const followSlot = (cluster: string, origin: NodeNumber, suffix: string): string =>
  `${slotPrefix(cluster)}${origin}_f_${suffix}`;

/** The slot on `origin` that the archive of one backup reads (backup/archive/). `suffix` is in hex. */
export const archiveSlot = (cluster: string, origin: NodeNumber, suffix: string): string =>
  `${slotPrefix(cluster)}${origin}_a_${suffix}`;

/** A regular expression for the names of all archive slots, in JavaScript and in SQL. */
export const archiveSlotPattern = '^pgquorum_.+_[0-9]+_a_[0-9a-f]+$';

export const topicName = (cluster: string, originName: string): string => `pgquorum.${cluster}.${originName}`;

export type LogKind = 'wal' | 'kafka';

/** The prefix of the names of a node's replication origins. The full name ends with a number. */
export const originPrefix = (cluster: string, node: string): string => `pgquorum_${cluster}/${node}/`;

/**
 * Finds out whether the write of an earlier try of a request has lost against a concurrent write.
 *
 * That the replicas have seen a write does not mean that it was ever in the row. An old writer of a leased collection
 * may have committed it while the new writer changed the same row. Such a write must not be acknowledged when its
 * request is repeated. A write has lost if the newest version of its key has not seen it. But the next version sees
 * winner and loser alike. Then the conflict record shows the loss, or the note that the writer made in
 * pgquorum.lost_write does. The note also covers writes that have no record, because the old writer had overwritten
 * them.
 */
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import { versionEpoch } from '../../collections/epoch.ts';
import { inVersions } from '../../collections/key-sql.ts';
import { hasIdSql } from '../../collections/row-address.ts';
import { versionTable } from '../../collections/trigger.ts';
import { statement, type NamedStatement } from '../../collections/write-statements.ts';
import { shardLease } from '../../collections/writers.ts';
import { everyReplica } from '../../model/consistency.ts';
import { covers, type Clock } from '../../model/clocks/clock.ts';
import {
  compareVersions,
  versionFrom,
  type ShardNumber,
  type Version,
  type VersionFields,
} from '../../model/versioning/version.ts';
import { sameDot, type Dot } from '../../model/clocks/dot.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { int2Array, int8Array, textArray } from '../../postgres/binary-array.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import { requestError } from '../../postgres/request-error.ts';
import { replicaSets } from '../routing/expected-topology.pg.ts';
import type { LevelContext } from './acknowledgement.ts';
import { run } from './transaction.pg.ts';

/** A write of a row. Operations on CRDT fields cannot lose. */
export interface EarlierWrite {
  readonly id: string;
  readonly shard: ShardNumber;
  readonly dot: Dot;
}

/**
 * `won`: the write is in the row, or was there until a later write replaced it. An error says why the outcome is
 * unknown.
 */
export type EarlierOutcome = 'won' | 'lost' | PgquorumError;

/** The leases that keep other nodes from writing the shards. */
export interface Guard {
  readonly resourceOf: (shard: ShardNumber) => string;
  readonly holderOf: (shard: ShardNumber) => string | undefined;
}

const writersOf = ({ collection }: LevelContext): Guard | undefined =>
  collection.writers && {
    resourceOf: (shard) => shardLease(collection, shard),
    holderOf: (shard) => collection.writers!.byShard[shard]?.node,
  };

/** The facts that one node has about one write. */
interface Evidence {
  /** The current version of the key. */
  readonly fields: VersionFields | null;
  readonly clock: Clock | null;
  readonly hasSeen: boolean;
  readonly isLost: boolean;
  /** A write that had seen this one has lost. */
  readonly mayBeLost: boolean;
  /** The number of the line of the shard's writer. */
  readonly line: number | null;
}

const losersSql = `select from pgquorum.conflict c where c.collection = $1 and c.key = u.id collate "C"
  and c.kind not in ('replaced', 'returned', 'clash')`;

const evidenceStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select case when v.origin is not null then
         jsonb_build_array(v.rank, v.epoch::text, v.hlc::text, v.origin, v.counter::text) end as fields, v.clock,
       coalesce((coalesce(v.seen, v.clock) ->> u.origin::text)::bigint >= u.counter, false) as "hasSeen",
       exists (${losersSql} and c.loser_origin = u.origin and c.loser_counter = u.counter offset 0) or coalesce((
         select w.first_counter <= u.counter from pgquorum.lost_write w
         where w.collection = $1 and w.key = u.id collate "C" and w.origin = u.origin and w.last_counter >= u.counter
         order by w.last_counter limit 1), false) as "isLost",
       exists (${losersSql} and (c.loser_clock ->> u.origin::text)::bigint >= u.counter offset 0) as "mayBeLost",
       (select (l.details -> 'line' ->> 'number')::int from pgquorum.lease l
         where l.resource = u.lease collate "C") as line
     from unnest($2::text[], $3::smallint[], $4::bigint[], $5::text[])
       with ordinality u(id, origin, counter, lease, place)
     left join ${versionTable(table)} v on ${hasIdSql(inVersions(table), 'v', 'u.id')} order by u.place`,
  );

/**
 * Asks all replicas that are up. Beyond ONE, call it after the writes were brought to the writers of their shards: only
 * then is their fate decided.
 */
export async function earlierOutcomes(
  nodes: Nodes,
  context: LevelContext,
  writes: readonly EarlierWrite[],
  guard = writersOf(context),
): Promise<EarlierOutcome[]> {
  const { collection } = context;
  const replicasOf = ({ shard }: EarlierWrite): string[] =>
    everyReplica(replicaSets(collection, shard, nodes));
  const asked = [...new Set(writes.flatMap(replicasOf))].flatMap((name) => nodes.byName(name) ?? []);
  let answers: Map<string, readonly Evidence[] | null>;
  try {
    const asking = asked.map(async (node) => [node.name, await ask(node, context, writes, guard)] as const);
    answers = new Map(await Promise.all(asking));
  } catch (cause) {
    const error = requestError(cause, collection.name);
    if (!isPgquorumError(error)) throw error;
    return writes.map(() => error);
  }
  return writes.map((write, at) =>
    outcomeOf(context, write, {
      evidence: replicasOf(write).flatMap((name) => answers.get(name)?.[at] ?? []),
      silent: replicasOf(write).filter((name) => answers.get(name) == null),
      nodes,
      guard,
    }),
  );
}

/** Returns null if the node cannot be asked. */
async function ask(
  node: Node,
  { collection, deadline }: LevelContext,
  writes: readonly EarlierWrite[],
  guard: Guard | undefined,
): Promise<readonly Evidence[] | null> {
  if (!node.isUp) return null;
  const values = [
    collection.name,
    textArray(writes.map(({ id }) => id)),
    int2Array(writes.map(({ dot }) => dot.origin)),
    int8Array(writes.map(({ dot }) => dot.counter)),
    textArray(writes.map(({ shard }) => guard?.resourceOf(shard) ?? '')),
  ];
  try {
    const found = await node.run(deadline, (client) =>
      run<Evidence>(client, evidenceStatement(collection.table), values),
    );
    return found.rows;
  } catch (cause) {
    if (isNodeFailure(cause) || hasCode(cause, 'overloaded')) return null;
    throw cause;
  }
}

function outcomeOf(
  { collection, level }: LevelContext,
  { dot, shard }: EarlierWrite,
  found: {
    readonly evidence: readonly Evidence[];
    readonly silent: readonly string[];
    readonly nodes: Nodes;
    readonly guard: Guard | undefined;
  },
): EarlierOutcome {
  const { evidence, silent, nodes, guard } = found;
  const newest = evidence.flatMap(versionOf).toSorted(compareVersions).at(-1);
  const isNewest = newest !== undefined && sameDot(newest.dot, dot);
  const isBeaten = evidence.some(({ hasSeen }) => hasSeen) && !covers(newest!.clock, dot);
  if (isBeaten || (!isNewest && evidence.some(({ isLost }) => isLost))) return 'lost';
  if (guard === undefined || level === 'one') return 'won';
  const line = Math.max(0, ...evidence.map((one) => one.line ?? 0));
  // A node that was the writer in between may have a write of the row that will win when it arrives.
  const mayBeBeatenOn = (name: string): boolean =>
    newest !== undefined &&
    newest.epoch < versionEpoch(collection.epoch, line) &&
    name !== nodes.nameOf(newest.dot.origin);
  const mayHaveNote = !isNewest && evidence.some(({ mayBeLost }) => mayBeLost);
  const needed = silent.find((name) => mayHaveNote || mayBeBeatenOn(name) || name === guard.holderOf(shard));
  if (needed === undefined) return 'won';
  return new PgquorumError(
    'write_outcome_unknown',
    `an earlier try of this request was committed, but it may have lost against a write of another writer; node ` +
      `${needed} is needed to tell, and does not answer`,
  );
}

const versionOf = ({ fields, clock }: Evidence): Version[] =>
  fields === null ? [] : [versionFrom(fields, { clock: clock!, deleted: false, request: null, crdt: null })];

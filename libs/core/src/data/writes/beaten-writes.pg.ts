/**
 * Keeps an upsert or delete beyond ONE from losing to a write that was acknowledged before it began.
 *
 * The coordinator may not have received that earlier write, and its clock may be behind. But a majority has the earlier
 * write, so one of the replicas that acknowledge the new write has it too, and answers with another winner. Then the
 * coordinator gets what a majority has of the key, and writes again. The second write has seen everything that was
 * acknowledged before the request began, so it needs no check.
 *
 * A request must not take effect twice. So nothing is written again if a write that has seen the first one wins, or if
 * the first one has been the row on a majority. docs/internals/decisions.md has the reasons.
 */
import type pg from 'pg';
import { askEach, type Node } from '../../cluster/nodes/node.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import { inVersions } from '../../collections/key-sql.ts';
import { hasAnyIdSql, idSql } from '../../collections/row-address.ts';
import { versionTable } from '../../collections/trigger.ts';
import { statement } from '../../collections/write-statements.ts';
import { covers, includes } from '../../model/clocks/clock.ts';
import { sameDot, type Dot } from '../../model/clocks/dot.ts';
import { everyReplica, isMet } from '../../model/consistency.ts';
import { dotOf, type VersionColumns } from '../../model/versioning/version-view.ts';
import { compareVersions, type Version } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { int2Array, int8Array, textArray } from '../../postgres/binary-array.ts';
import { remainingMs } from '../../postgres/session.pg.ts';
import { replicaSets } from '../routing/expected-topology.pg.ts';
import type { Acknowledgement, CommittedWrite, LevelContext } from './acknowledgement.ts';
import type { KeyItem } from './item.ts';
import type { WriteKind } from './shared-writes.pg.ts';
import { run, type NodeOutcome } from './transaction.pg.ts';

/** A request of upserts or of deletes. */
export interface BlindRequest {
  readonly id: string;
  readonly deletes: boolean;
}

/** A write whose key has another winner on some of its replicas. */
export interface Contested {
  readonly write: CommittedWrite;
  readonly winners: NonNullable<Acknowledgement['winners']>;
}

/** Whether the request has its effect if this version wins: it has seen the write, or does the same. */
const fulfils = (
  { clock, request, deleted }: Pick<Version, 'clock' | 'request' | 'deleted'>,
  { dots }: CommittedWrite,
  { id, deletes }: BlindRequest,
): boolean => covers(clock, dots[0]!) || request === id || (deleted && deletes);

/**
 * `safe`: the write can be acknowledged. `beaten`: a write that has not seen it wins. `followed`: the winner fulfils
 * the request, but too few replicas are known to have that winner. Without it an earlier write could still win.
 */
function verdictOf(
  { nodes, collection }: { readonly nodes: Nodes } & Pick<LevelContext, 'collection'>,
  { write, winners }: Contested,
  request: BlindRequest,
): 'safe' | 'followed' | 'beaten' {
  const all = [...winners.values()];
  const top = all.map(({ version }) => version).reduce((a, b) => (compareVersions(a, b) >= 0 ? a : b));
  if (!fulfils(top, write, request)) return 'beaten';
  // This is the usual case for a busy key: only the coordinator itself has written it again.
  const known = { ...write.clock, [write.dots[0]!.origin]: Infinity };
  if (all.every(({ seen }) => includes(known, seen))) return 'safe';
  const having = [...winners].flatMap(([name, { version }]) => (sameDot(version.dot, top.dot) ? name : []));
  const holders = new Set([nodes.nameOf(top.dot.origin), ...having]);
  return isMet('quorum', replicaSets(collection, write.shard, nodes), holders) ? 'safe' : 'followed';
}

/** Returns the writes that need `writingAgain`, and errors for those of which that cannot be decided now. */
export async function judge(
  context: LevelContext & { readonly nodes: Nodes },
  contested: readonly Contested[],
  request: BlindRequest,
): Promise<{ again: CommittedWrite[]; unknown: Map<string, PgquorumError> }> {
  const again: CommittedWrite[] = [];
  const repeated: CommittedWrite[] = [];
  for (const one of contested) {
    const verdict = verdictOf(context, one, request);
    if (verdict !== 'safe') (verdict === 'beaten' && !one.write.fresh ? repeated : again).push(one.write);
  }
  const unknown = new Map<string, PgquorumError>();
  if (repeated.length === 0) return { again, unknown };
  const pasts = await readPasts(context, repeated, request);
  for (const [at, write] of repeated.entries()) {
    const sets = replicaSets(context.collection, write.shard, context.nodes);
    const won = [write.coordinator, ...everyReplica(sets).filter((name) => pasts.get(name)?.[at]!.hasWon)];
    if (isMet('quorum', sets, new Set(won)) || [...pasts.values()].some((past) => past[at]!.isSecond))
      continue;
    const silent = everyReplica(sets).filter((name) => !pasts.has(name));
    if (isMet('quorum', sets, new Set([...won, ...silent]))) unknown.set(write.id, cannotTell(silent));
    else again.push(write);
  }
  return { again, unknown };
}

const cannotTell = (silent: readonly string[]): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    'an earlier try of this request was committed, and another write wins against it; to tell which of them came ' +
      `first, an answer of ${silent.join(' or ')} is needed`,
  );

/** The facts that one node has about the write of an earlier try. */
interface Past {
  /** When the write came to this node, it won. */
  readonly hasWon: boolean;
  /** It is the second write of its request. */
  readonly isSecond: boolean;
}

const recordsSql = `select from pgquorum.request r where r.collection = $1 and r.key = u.id collate "C"
  and r.request = $2 and r.origin = u.origin and r.hlc > 0`;

const pastsStatement = statement(
  `select exists (${recordsSql} and r.counter = u.counter and not r.came_beaten offset 0) as "hasWon",
     exists (${recordsSql} and r.counter < u.counter offset 0) as "isSecond"
   from unnest($3::text[], $4::smallint[], $5::bigint[]) with ordinality u(id, origin, counter, place)
   order by u.place`,
);

const pastsWithinMs = 2000;

/** Returns the answers by the name of the node. */
async function readPasts(
  { nodes, collection, deadline }: LevelContext & { readonly nodes: Nodes },
  writes: readonly CommittedWrite[],
  request: BlindRequest,
): Promise<Map<string, readonly Past[]>> {
  const names = new Set(writes.flatMap(({ shard }) => everyReplica(replicaSets(collection, shard, nodes))));
  const answers = await askEach(
    nodes.all.filter(({ name, isUp }) => isUp && names.has(name)),
    Math.min(pastsWithinMs, remainingMs(deadline)),
    (client) => run<Past>(client, pastsStatement, [collection.name, request.id, ...dotArrays(writes)]),
  );
  return new Map(answers.flatMap((one) => ('answer' in one ? [[one.node.name, one.answer.rows]] : [])));
}

const dotArrays = (writes: readonly CommittedWrite[]): Buffer[] => [
  textArray(writes.map(({ id }) => id)),
  int2Array(writes.map(({ dots }) => dots[0]!.origin)),
  int8Array(writes.map(({ dots }) => dots[0]!.counter)),
];

type Current = Pick<VersionColumns, 'origin' | 'counter' | 'clock'> &
  Pick<Version, 'request' | 'deleted'> & { readonly id: string };

const currentStatement = (table: CollectionTable) =>
  statement(
    `select ${idSql(inVersions(table), 'v')} as id, v.origin, v.counter::text as counter, v.clock, v.request::text,
      v.deleted from ${versionTable(table)} v where ${hasAnyIdSql(inVersions(table), 'v')}`,
  );

export interface SecondWrite {
  readonly request: BlindRequest;
  /** The first writes, by id. */
  readonly first: ReadonlyMap<string, CommittedWrite>;
  /** Gets the winner of each key on the coordinator, before the second write. */
  readonly found: Map<string, { readonly node: Node; readonly dot: Dot }>;
}

/** The second write. It leaves out the keys whose winner fulfils the request. */
export const writingAgain = <T extends KeyItem>(
  verb: WriteKind<T>,
  { request, first, found }: SecondWrite,
): WriteKind<T> => ({
  bytesOf: verb.bytesOf,
  readsRows: () => true,
  writeOn: async (node, collection, options) => {
    // No other request has this kind, so none shares the transaction.
    const part = options.parts[0]!;
    const ids = textArray(part.items.map(({ id }) => id));
    const { rows } = await run<Current>(options.client, currentStatement(collection.table), [ids]);
    for (const row of rows) found.set(row.id, { node, dot: dotOf(row) });
    const done = new Set(rows.filter((row) => fulfils(row, first.get(row.id)!, request)).map(({ id }) => id));
    const items = part.items.filter(({ id }) => !done.has(id));
    if (items.length === 0) return { written: new Map(), recorded: new Map() };
    const outcome = await verb.writeOn(node, collection, { ...options, parts: [{ ...part, items }] });
    if (collection.definition.conflicts.strategy === 'vector-clock')
      await closeSiblings(options.client, collection.name, { first, outcome });
    return outcome;
  },
});

const closeStatement = statement(
  `update pgquorum.conflict c set state = 'superseded', state_hlc = u.hlc, state_origin = u.node, applied = false
    from unnest($2::text[], $3::smallint[], $4::bigint[], $5::bigint[], $6::smallint[])
    u(id, origin, counter, hlc, node)
    where c.collection = $1 and c.key = u.id collate "C" and c.state = 'open'
    and c.loser_origin = u.origin and c.loser_counter = u.counter`,
);

/** With vector-clock a write closes no record. But the first write must not stay as a sibling of the second one. */
async function closeSiblings(
  client: pg.PoolClient,
  collection: string,
  { first, outcome }: Pick<SecondWrite, 'first'> & { readonly outcome: NodeOutcome },
): Promise<void> {
  const second = [...outcome.written.values()];
  await run(client, closeStatement, [
    collection,
    ...dotArrays(second.map(({ id }) => first.get(id)!)),
    int8Array(second.map(({ hlc }) => BigInt(hlc))),
    int2Array(second.map(({ origin }) => origin)),
  ]);
}

/** The error for a request whose first write is committed, and whose second write has failed. */
export const notWrittenAgain = (cause: PgquorumError): PgquorumError =>
  cause.entry.retry
    ? new PgquorumError(
        'write_outcome_unknown',
        `the write is committed, but another write wins against it, and it could not be done again: ${cause.detail}`,
        { cause },
      )
    : cause;

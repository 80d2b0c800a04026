/**
 * Chooses the nodes that a backup dumps. It first waits for replication, so that the backup has the writes that were
 * acknowledged before it began. A backup is needed most when something is wrong, so a node that lags or is down causes
 * a warning, not an error.
 */
import { newestTopology } from '#core/topology/index.pg.ts';
import { numbersOf, withoutLearners, type DecidedCollection } from '#core/topology/index.ts';
import type { JobNode } from '#core/jobs/job.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { Sessions, type Session } from '#core/postgres/sessions.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { msSql } from '#core/postgres/expressions.ts';
import { awaitBarriers, type Lag } from '#core/replication/index.ts';
import { logsOf } from '#core/replication/index.pg.ts';
import { isSpread } from '../format/manifest.ts';

export interface ChoiceOptions {
  readonly home: JobNode;
  readonly nodes: readonly JobNode[];
  /** Undefined: all collections. */
  readonly collections: readonly string[] | undefined;
  readonly catchUpWithinMs: number;
  /**
   * Set for a backup with an archive. A node without a heartbeat for this long is avoided, because it has no replicator
   * that could write its archive.
   */
  readonly silentAfterMs?: number | undefined;
  /** The nodes of the base of an incremental backup. Any other node would have to be dumped in full. */
  readonly preferred?: readonly string[] | undefined;
  readonly signal: AbortSignal;
}

export interface Choice {
  /**
   * The nodes to dump. The first node has all collections. More nodes are dumped only if a collection has a replication
   * factor, or if a collection is leased and transactions have used two-phase commit.
   */
  readonly nodes: readonly JobNode[];
  readonly nodeNumbers: number[];
  readonly warnings: string[];
}

interface Survey {
  readonly node: JobNode;
  /** Why the node cannot be dumped. */
  readonly refusals: PgquorumError[];
  readonly silentMs: number;
  /** Whether a transaction has ever used two-phase commit. */
  readonly hasTwoPhases: boolean;
  /** The shards of which the node is a replica, each as `<collection> <shard>`. */
  readonly held: readonly string[];
  readonly warnings: string[];
}

export async function chooseNodes(options: ChoiceOptions): Promise<Choice> {
  const { home, collections, catchUpWithinMs: withinMs, preferred = [], signal } = options;
  // A learner may lack any number of acknowledged writes, and no backup waits for it.
  const nodes = withoutLearners(await newestTopology([home]), options.nodes);
  await using sessions = new Sessions(nodes, { application: 'pgquorum backup', answerWithinMs: 30_000 });
  const live = await sessions.onLive();
  const readWanted = async () => {
    const topology = await newestTopology(live.map(({ node }) => node));
    const wanted = [...topology.collections.values()].filter(
      ({ name, live }) => live !== null && (collections?.includes(name) ?? true),
    );
    return { topology, wanted };
  };
  let { topology, wanted } = await readWanted();
  const unknown = collections?.find((name) => !wanted.some((collection) => collection.name === name));
  if (unknown !== undefined) throw new PgquorumError('collection_not_found', `collection ${unknown}`);
  const logs = logsOf(live);
  const barriers = (await awaitAll(logs.map((log) => log.barrier().catch(withoutBarrier)))).flat();
  const behind = await awaitBarriers(barriers, logs, { withinMs, signal });
  const isPreferred = ({ node }: Survey): boolean => preferred.includes(node.name);
  let surveys: Survey[] = [];
  // An incremental backup begins while collections are being created, so wait until its nodes have them.
  const arePreferredFit = async (pauses: number): Promise<boolean> => {
    if (pauses > 0) ({ topology, wanted } = await readWanted());
    surveys = await awaitAll(live.map((session) => survey(session, wanted, behind)));
    return surveys.filter(isPreferred).every(({ refusals }) => refusals.length === 0);
  };
  await until(arePreferredFit, { everyMs: 250, withinMs, signal });
  const fit = surveys
    .filter(({ refusals }) => refusals.length === 0)
    .toSorted(
      (a, b) =>
        Number(isPreferred(b)) - Number(isPreferred(a)) ||
        a.warnings.length - b.warnings.length ||
        Number(b.node.name === home.name) - Number(a.node.name === home.name),
    );
  if (fit.length === 0) throw surveys[0]!.refusals[0]!;
  const hasTwoPhases = surveys.some((nodeSurvey) => nodeSurvey.hasTwoPhases);
  const isInParts = wanted.some(
    ({ live }) =>
      live!.definition.replicationFactor !== undefined || (hasTwoPhases && isSpread(live!.definition)),
  );
  const served = fit.filter(({ silentMs }) => silentMs <= (options.silentAfterMs ?? Infinity));
  const shardsOf = (group: readonly Survey[]): number => new Set(group.flatMap(({ held }) => held)).size;
  const usable = served.length > 0 && shardsOf(served) === shardsOf(fit) ? served : fit;
  const chosen = isInParts ? usable : usable.slice(0, 1);
  const unmarked = nodes.filter(({ name }) => !barriers.some(({ origin }) => origin.name === name));
  return {
    nodes: chosen.map(({ node }) => node),
    nodeNumbers: [...topology.nodes.values()].flatMap(numbersOf).toSorted((a, b) => a - b),
    warnings: [
      ...unmarked.map(
        ({ name }) => `${name} was down or read-only: writes that it had not sent may be missing`,
      ),
      ...(isInParts ? fit : []).flatMap((nodeSurvey) =>
        usable.includes(nodeSurvey)
          ? []
          : `${nodeSurvey.node.name} had no replicator or was closed, and was left out`,
      ),
      ...chosen.flatMap(({ warnings }) => warnings),
    ],
  };
}

/** A node that is read-only, or whose disk is full, cannot write a barrier. It can still be dumped. */
function withoutBarrier(cause: unknown): never[] {
  if (isPgquorumError(cause) || sqlStateOf(cause) !== null) return [];
  throw cause;
}

interface NodeFacts {
  readonly isJoining: boolean;
  readonly isResyncing: boolean;
  readonly epochs: Record<string, number> | null;
  readonly changed: Record<string, string> | null;
  readonly waiting: string[];
  /**
   * The time since the last heartbeat. Infinite while the node is prepared for pg_upgrade, so that the node is avoided:
   * it gets no archive during the upgrade.
   */
  readonly silentMs: number;
  readonly hasTwoPhases: boolean;
  readonly held: string[];
}

const factsSql = `select n.joining_since is not null as "isJoining",
  exists (select from pgquorum.resync) as "isResyncing",
  coalesce((select abs(${msSql('clock_timestamp() - h.at')}) from pgquorum.heartbeat h
    where h.number = n.number and n.pg_upgrade is null), 'infinity') as "silentMs",
  (select t.transaction_index > 0 from pgquorum.topology t) as "hasTwoPhases",
  array(select r.collection || ' ' || r.shard from pgquorum.shard_role r where r.role = 'replica') as held,
  (select jsonb_object_agg(c.name, coalesce(r.epoch, 0)) from pgquorum.collection c
   left join pgquorum.reconciled r on r.collection = c.name where not c.refill) as epochs,
  (select jsonb_object_agg(t.collection, t.change) from pgquorum.changed_table t
   where t.change in ('dropped', 'renamed', 'replaced')) as changed,
  array(select p.collection from pgquorum.pause p union select d.collection from pgquorum.dead_letter d
    union select k.collection from pgquorum.parked k where abs(${msSql('clock_timestamp() - k.at')}) > 1000)
    as waiting
  from pgquorum.node n`;

async function survey(
  { name, node, client }: Session<JobNode>,
  wanted: readonly DecidedCollection[],
  behind: readonly Lag[],
): Promise<Survey> {
  const { isJoining, isResyncing, epochs, changed, waiting, silentMs, hasTwoPhases, held } = (
    await client.query<NodeFacts>(factsSql)
  ).rows[0]!;
  const refusals = wanted.flatMap(({ name: collection, epoch }) => {
    if (isJoining || epochs?.[collection] !== epoch)
      return [new PgquorumError('not_ready', `node ${name} does not have collection ${collection} yet`)];
    if (!Object.hasOwn(changed ?? {}, collection)) return [];
    const detail =
      `the table of collection ${collection} was ${changed![collection]} on node ${name}, and no other node can be ` +
      'dumped: put the table back, or name the other collections';
    return [new PgquorumError('table_changed', detail)];
  });
  const warnings = [
    ...behind
      .filter(({ target }) => target === name)
      .map(({ origin }) => `${name} had not applied the latest writes of ${origin}`),
    ...(isResyncing ? [`${name} was still copying writes that it had missed`] : []),
    ...wanted
      .filter((collection) => waiting.includes(collection.name))
      .map((collection) => `${name} had changes of ${collection.name} that it could not apply`),
  ];
  return { node, refusals, warnings, silentMs, hasTwoPhases, held };
}

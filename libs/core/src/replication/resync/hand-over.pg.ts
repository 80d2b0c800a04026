/**
 * Makes sure that the remaining nodes have everything before a node leaves, or after one is lost. It checks the
 * positions of the logs, and compares the versions of all nodes, which also repairs differences.
 */
import type pg from 'pg';
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { offsetOf } from '../../changelog/index.ts';
import { beforeAll } from '../../model/changes/change.ts';
import { copyRecords } from '../../changelog/index.pg.ts';
import { listCollections } from '../../tables/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { until } from '../../platform/loops.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { isStoppedByLateSql } from '../apply/schema/run.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { awaitAll, inLanes } from '../../postgres/await-all.ts';
import { drain, lagText } from '../drain/drain.ts';
import { logsOf } from '../drain/log-replica.pg.ts';
import { CollectionPass } from '../verify/collection-pass.pg.ts';
import { emptyReport, kindsText } from '../verify/report.ts';

export interface HandOverOptions {
  readonly cluster: string;
  readonly limiters: Limiters;
  readonly logger: Logger;
  readonly nodes: readonly ClusterNode[];
  readonly signal: AbortSignal;
}

const withinMs = 30_000;
/**
 * While users write, a comparison mostly waits for replication. So several collections are compared at once. Each takes
 * one connection to every node.
 */
const comparedAtOnce = 4;

const connection = { application: 'pgquorum membership', answerWithinMs: 60_000 };

export const collectionNames = async (client: pg.Client): Promise<string[]> =>
  (await listCollections(client)).map(({ name }) => name);

/**
 * Resolves when the others have applied everything that is committed on the node now. If that takes too long, it throws
 * `not_ready`, which names the nodes that are behind.
 */
export async function hasApplied(
  node: ClusterNode,
  others: readonly ClusterNode[],
  signal: AbortSignal,
): Promise<void> {
  await using sessions = new Sessions([node, ...others], connection);
  const [origin, ...targets] = await sessions.onAll();
  const collections = await collectionNames(origin!.client);
  const lags = await drain(logsOf([origin!]), logsOf(targets), { collections, withinMs, signal });
  if (lags.length > 0) throw new PgquorumError('not_ready', lags.map(lagText).join(', '));
}

const everyMs = 100;

/**
 * Resolves when these nodes have no parked changes of `node` any more. A parked change may be the only remaining copy
 * of a write of that node. Each node retries its parked changes automatically
 * (replication/unparking/parked-drain.pg.ts). Throws `not_ready` if that takes too long.
 */
export async function waitForNoParkedChanges(
  node: string,
  others: readonly ClusterNode[],
  signal: AbortSignal,
): Promise<void> {
  await using sessions = new Sessions(others, connection);
  const polling = { everyMs, withinMs, signal };
  await awaitAll(
    (await sessions.onAll()).map(async ({ name, client }) => {
      let left: string | undefined;
      const isDone = async (): Promise<boolean> => {
        const { rows } = await client.query<{ collection: string }>(
          'select p.collection from pgquorum.parked p join pgquorum.member m on m.number = p.origin where m.name = ' +
            '$1 limit 1',
          [node],
        );
        left = rows[0]?.collection;
        return left === undefined;
      };
      if (!(await until(isDone, polling)))
        throw new PgquorumError('not_ready', `changes of ${node} in ${left} are parked on ${name}`);
    }),
  );
}

export interface TopicApplied {
  /** The end of the topic. */
  readonly end: bigint;
  /**
   * Whether a transaction ends between this position and the end. The topic of a lost node may end with a part of a
   * transaction, which no node applies.
   */
  readonly hasTransactionAfter: (from: bigint) => Promise<boolean>;
  readonly signal: AbortSignal;
  /** Default: 30 s. */
  readonly withinMs?: number;
  /** Called once for each node that is behind, before this waits for the node. */
  readonly onBehind?: (node: string) => void;
}

/**
 * Resolves when these nodes have applied the topic of a removed node up to `end`. If a node has lost its position in
 * the topic, nobody can say what it lacks. This function does not wait for such a node: the later comparison copies
 * what it lacks. It also does not wait for nodes without an open edge from the removed node, because they do not read
 * the topic. For a node that a late schema change has stopped, the topic ends there.
 */
export async function hasAppliedTopic(
  node: Pick<ClusterNode, 'name' | 'number'>,
  others: readonly ClusterNode[],
  { end, hasTransactionAfter, signal, withinMs: limitMs = withinMs, onBehind }: TopicApplied,
): Promise<void> {
  await using sessions = new Sessions(others, connection);
  await awaitAll(
    (await sessions.onAll()).map(async ({ name, client }) => {
      const isReadSql = `select from pgquorum.source s
        where s.origin = $1 and s.log = 'kafka' and s.state <> 'creating'`;
      if ((await client.query(isReadSql, [node.number])).rowCount === 0) return;
      let isReported = false;
      const stands = { at: beforeAll, polls: 0 };
      const isApplied = async (): Promise<boolean> => {
        const { rows } = await client.query<{ position: string; lost: boolean }>(
          `select p.position::text,
            exists (select from pgquorum.resync r where r.origin = $1 and r.phase = 'noting')
              or exists (select from pgquorum.source s where s.origin = $1 and ${isStoppedByLateSql}) as lost
           from pgquorum.progress p where p.origin = $1 and p.log = 'kafka'`,
          [node.number],
        );
        const at = BigInt(rows[0]?.position ?? beforeAll);
        if (offsetOf(at) >= offsetOf(end) || rows[0]?.lost === true) return true;
        // The topic may end with an incomplete transaction. Check that only if the node makes no progress, and rarely.
        stands.polls = at === stands.at ? stands.polls + 1 : 0;
        stands.at = at;
        if (stands.polls % 100 === 5 && !(await hasTransactionAfter(at))) return true;
        if (!isReported) onBehind?.(name);
        isReported = true;
        return false;
      };
      if (!(await until(isApplied, { everyMs, withinMs: limitMs, signal })))
        throw new PgquorumError(
          'not_ready',
          `${name} has not yet applied all changes in the topic of ${node.name}`,
        );
    }),
  );
}

/** Copies the rows of pgquorum.request_record from all nodes to the first node, and from there to all others. */
async function shareRecords({ nodes, signal }: HandOverOptions): Promise<void> {
  await using sessions = new Sessions(nodes, connection);
  const [first, ...others] = (await sessions.onAll()).map(({ client }) => client);
  for (const other of others) await copyRecords(other, first!, signal);
  for (const other of others) await copyRecords(first!, other, signal);
}

/**
 * Compares all collections and merges differences, as whole states in both directions. Throws `not_ready` if a node
 * cannot be asked, or does not accept what it lacks. The last changes of keys that are written all the time arrive
 * through the logs.
 */
export async function compareAll(options: HandOverOptions): Promise<void> {
  const collections = await withConnection(options.nodes[0]!.address, connection, collectionNames);
  await inLanes(collections, comparedAtOnce, (collection) => compareOne(options, collection));
  await shareRecords(options);
}

async function compareOne(options: HandOverOptions, collection: string): Promise<void> {
  const report = emptyReport();
  await using pass = await CollectionPass.open(
    { ...options, collection, deep: false, repair: { kind: 'merge' }, checksMax: 1 },
    report,
  );
  await pass.compare();
  const left = report.differences - report.byOutcome.repaired;
  if (report.differences > 0)
    options.logger.warn(
      { collection, differences: report.differences, left, kinds: kindsText(report) },
      'found differences between the nodes before one of them leaves',
    );
  if (report.unreachable.length > 0)
    throw new PgquorumError(
      'not_ready',
      `${report.unreachable.join(', ')} cannot be reached to compare rows`,
    );
  if (left > 0)
    throw new PgquorumError(
      'not_ready',
      `${left} keys of ${collection} still differ between nodes after a repair: see dead letters, paused ` +
        'collections and run pgquorum verify',
    );
}

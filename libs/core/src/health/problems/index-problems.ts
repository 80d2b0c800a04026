/**
 * The problems of asynchronous vector indexes. A build and some waiting rows are normal, and are not reported. Pure.
 */
import type { IndexState } from '../../collections/index-state.ts';
import { actions, advise } from '../../platform/errors/actions.ts';
import { isSilent } from '../status/status.ts';
import { explain, noReplicator, otherwise } from './causes.ts';
import type { Evidence, ExaminedNode, HealthLimits } from './evidence.ts';
import type { Explanation, Finding, Health } from './problem.ts';

type Index = IndexState & { readonly collection: string };

export const vectorIndexesOf = ({ nodes }: Evidence): NonNullable<Health['vectorIndexes']> =>
  nodes.flatMap(({ name, details }) =>
    (details?.vectorIndexes ?? []).map((index) => ({ node: name, ...index })),
  );

export const indexFindings = ({ nodes, limits }: Evidence): Finding[] =>
  nodes.flatMap((node) =>
    (node.details?.vectorIndexes ?? []).flatMap((index) => [
      ...failed(node, index, limits),
      ...behind(node, index, limits),
    ]),
  );

function failed(
  { name: node, facts }: ExaminedNode,
  { collection, problem }: Index,
  limits: HealthLimits,
): Finding[] {
  if (problem === null) return [];
  const explanation =
    explain(problem, node) ??
    (facts !== null && isSilent(facts, limits) ? noReplicator(node) : null) ??
    otherwise(
      `a statement of the replicator has failed on node ${node}; searches stay right, but get slower`,
      advise`remove the cause on node ${node}, and its replicator tries again, within half an hour at most;
        ${actions.collection(collection)} shows the state of the index`,
    );
  const what = `node ${node} cannot maintain the vector index of ${collection}: ${problem}`;
  return [{ code: 'index_failed', node, collection, what, ...explanation }];
}

function behind(node: ExaminedNode, index: Index, limits: HealthLimits): Finding[] {
  const { collection, waiting, waitingMax } = index;
  if (waitingMax === null || waiting < waitingMax) return [];
  const what =
    `on node ${node.name}, ${waiting} rows of ${collection} wait for the vector index, so writers insert into ` +
    'its graph themselves, and are slow';
  return [{ code: 'index_behind', node: node.name, collection, what, ...whyBehind(node, index, limits) }];
}

function whyBehind({ name, facts }: ExaminedNode, index: Index, limits: HealthLimits): Explanation {
  if (facts !== null && isSilent(facts, limits)) return noReplicator(name);
  if (index.problem !== null)
    return otherwise(
      `node ${name} cannot maintain the index`,
      'follow the advice of the problem index_failed',
    );
  if (index.buildWaits)
    return otherwise(
      `the build of a new graph waits for an older transaction on node ${name}, such as a pg_dump`,
      'let that transaction finish, or end it; in pg_stat_activity it has the oldest xact_start',
    );
  return otherwise(
    `rows are written faster than the replicator of node ${name} adds them to the graph`,
    advise`wait, or write more slowly; if this lasts, give the server more processor time and maintenance_work_mem;
      ${actions.collection(index.collection)} shows the waiting rows`,
  );
}

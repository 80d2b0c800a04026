/** Finds all problems of the cluster, and its status. Pure. */
import { inDoubtSummary } from '../status/in-doubt.ts';
import { nodeStatus } from '../status/status.ts';
import { certificateFindings } from './certificate-problems.ts';
import { constraintFindings } from './constraint-problems.ts';
import { controlFindings } from './control-problems.ts';
import { edgeFindings, kafkaFindings, logMoveFindings } from './edge-problems.ts';
import { keySetFindings, sqlPortFindings } from './gateway-problems.ts';
import { newestMember, type Evidence } from './evidence.ts';
import { localTableFindings } from './local-table-problems.ts';
import { lostWriteFindings, lostWritesOf } from './lost-writes.ts';
import { dataFindings, nodeFindings } from './node-problems.ts';
import type { Finding, Health } from './problem.ts';
import { schemaNodeFindings } from './schema-node-problems.ts';
import { schemaFindings } from './schema-problems.ts';
import { secretFindings } from './secret-problems.ts';
import { transactionFindings } from './transaction-problems.ts';
import { demandFindings, findUnavailable } from './unavailable.ts';
import { writerFindings, writerOf } from './writer-problems.ts';
import { localTablesOf } from '../../ddl/existing/local-tables.ts';
import { joinVersions, upgradeOf } from '../../nodes/versions/versions.ts';
import { indexFindings } from './index-problems.ts';
import type { Checks } from './check.ts';

/** Problems that may cause others come first. */
export function findProblems(evidence: Evidence, checks: Checks = new Map()): Finding[] {
  const ofNodes = nodeFindings(evidence);
  const ofControl = controlFindings(evidence, ofNodes);
  const ofCore = [
    ...secretFindings(evidence),
    ...ofNodes,
    ...ofControl,
    ...transactionFindings(evidence, [...ofNodes, ...ofControl]),
    ...kafkaFindings(evidence),
    ...edgeFindings(evidence),
    ...logMoveFindings(evidence),
    ...constraintFindings(evidence),
    ...dataFindings(evidence),
    ...indexFindings(evidence),
    ...schemaNodeFindings(evidence),
    ...schemaFindings(evidence.schemas ?? []),
    ...writerFindings(evidence, ofControl),
    ...demandFindings(evidence),
    ...localTableFindings(evidence),
    ...lostWriteFindings(evidence),
    ...sqlPortFindings(evidence),
    ...keySetFindings(evidence),
    ...certificateFindings(evidence.expiries),
  ];
  const all = [
    ...ofCore,
    ...[...checks].flatMap(([check, own]) => check.findings(evidence, ofCore, own?.state)),
  ];
  return oncePerCause(all.filter((finding) => !isExplained(finding, all)));
}

/**
 * Whether a finding is only an effect of another finding, whose advice covers both. There are three cases. An edge
 * stops because Kafka is unavailable. A node falls behind because the leader does not hear from it. A returning node
 * cannot catch up because an edge into it does not run, or because it is behind the topology.
 */
function isExplained({ code, node, cause }: Finding, all: readonly Finding[]): boolean {
  const has = (...codes: Finding['code'][]): boolean =>
    all.some((other) => other.node === node && codes.includes(other.code));
  if (cause === 'kafka' && (code === 'edge_down' || code === 'edge_lagging'))
    return all.some((other) => other.code === 'kafka_unavailable');
  if (code === 'edge_lagging' || code === 'topology_behind')
    return cause === 'other' && has('node_suspected', 'node_declared_down');
  return code === 'node_returning' && has('edge_resync', 'edge_down', 'topology_behind');
}

/** Problems with these codes may be mere effects of another problem. */
const effects: ReadonlySet<Finding['code']> = new Set([
  'node_silent',
  'node_suspected',
  'node_declared_down',
  'node_returning',
  'topology_behind',
  'edge_down',
  'edge_starting',
  'edge_lagging',
  'edge_resync',
  'changes_parked',
  'collection_paused',
  'collection_behind',
  'no_writer',
  'shards_without_writer',
]);
const effectsNamedMax = 3;

/**
 * Merges findings that have the same cause, which means the same `why` and `next`. The `what` of the later finding is
 * added to the earlier one. So an explanation must name its node, or the problems of different nodes are merged.
 */
export function oncePerCause(findings: readonly Finding[]): Finding[] {
  const causes: { readonly first: Finding; readonly more: string[] }[] = [];
  for (const finding of findings) {
    const same = causes.find(
      ({ first: { why, next, collection = finding.collection } }) =>
        effects.has(finding.code) &&
        why === finding.why &&
        next === finding.next &&
        collection === finding.collection,
    );
    if (same === undefined) causes.push({ first: finding, more: [] });
    else same.more.push(finding.what);
  }
  return causes.map(({ first, more }) => {
    const rest = more.length > effectsNamedMax ? [`and ${more.length - effectsNamedMax} more effects`] : [];
    return { ...first, what: [first.what, ...more.slice(0, effectsNamedMax), ...rest].join('; ') };
  });
}

export function healthOf(
  evidence: Evidence,
  problems: Health['problems'],
  checks: Checks = new Map(),
): Health {
  const { nodes, limits } = evidence;
  const unavailable = problems.length === 0 ? [] : findUnavailable(evidence, problems);
  const lostWrites = lostWritesOf(evidence);
  const transactionsInDoubt = inDoubtSummary(nodes);
  const localTables = localTablesOf(
    nodes.map(({ name, details }) => ({ name, local: details?.local ?? [] })),
  );
  const ofChecks = [...checks].map(([check, own]) => check.status?.(evidence, own?.state));
  const upgrade = upgradeOf(joinVersions(nodes.flatMap(({ details }) => details?.versions ?? [])));
  const newest = newestMember(nodes);
  const moves = nodes.find(({ member }) => member === newest)?.details?.moves ?? [];
  const isUnavailable = problems.some(({ code }) => code === 'no_writable_node');
  return {
    status: isUnavailable ? 'unavailable' : problems.length > 0 ? 'degraded' : 'healthy',
    healthyNodes: nodes.filter((node) => nodeStatus(node, limits) === 'alive').length,
    ...writerOf(evidence),
    totalNodes: nodes.length,
    ...(unavailable.length > 0 && { unavailable }),
    problems,
    ...(lostWrites.length > 0 && { lostWrites }),
    ...(transactionsInDoubt && { transactionsInDoubt }),
    ...(localTables.length > 0 && { localTables }),
    ...(Object.assign({}, ...ofChecks) as Partial<Health>),
    ...(upgrade && { upgrade }),
    ...(moves.length > 0 && { moves }),
  };
}

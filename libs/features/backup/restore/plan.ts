/** Chooses the backup and the restore points for a moment, and decides which collections are created or overwritten. */
import {
  checkNoAlias,
  collectionNamed,
  newReplicas,
  presentNodes,
  twoNodes,
  withoutLearners,
  type PlacementSettings,
  type Topology,
} from '#core/topology/index.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { jobWaits, type JobNode } from '#core/jobs/job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { wallClockMs } from '#core/platform/runtime.ts';
import type { RestorePoint } from '../archive/files.ts';
import { archiveReach, pointBefore, timeText } from '../archive/read.ts';
import { isInFuture, listBackups, readManifest } from '../format/backups.ts';
import { idsText } from '../format/ids-text.ts';
import { isSpread, type BackupCollection, type BackupNode, type Manifest } from '../format/manifest.ts';
import type { BackupTarget } from '../targets/target.ts';
import { completeCut, readAheadMs, type Completion } from './complete.ts';
import { findMissing } from './missing.ts';
import type { PlannedCollection, RestorePlan, RestoreRequest } from './restore-job.ts';
import { clockToleranceMs } from '#core/platform/cluster-clock.ts';

export interface Planning {
  readonly target: BackupTarget;
  readonly topology: Topology;
  readonly nodes: readonly JobNode[];
  /** The nodes that can be reached. */
  readonly live: readonly JobNode[];
  readonly placement: PlacementSettings;
  readonly signal: AbortSignal;
  readonly onCompletion?: ((completion: Completion) => void) | undefined;
}

interface Candidate {
  readonly manifest: Manifest;
  readonly collections: readonly BackupCollection[];
  readonly nodes: readonly BackupNode[];
  /** The last moment that the archives of all these nodes reach. */
  readonly lastMs: number;
  /** Whether the archive of this backup may still grow. */
  readonly isOpen: boolean;
}

/** An archive that is still being written is at most this far behind the present. */
const archiveLagMs = 90_000;
/** If the archives end in the middle of a transaction, the restore tries to stop this much earlier instead. */
const stepsBackMs = [1000, 15_000];

export async function planRestore(request: RestoreRequest, planning: Planning): Promise<RestorePlan> {
  const { topology } = planning;
  const wantedMs = request.to === undefined || request.to === 'snapshot' ? Infinity : Date.parse(request.to);
  const chosen = await chooseBackup(request, wantedMs, planning);
  const { manifest } = chosen;
  if (request.as !== undefined && chosen.collections.length !== 1)
    throw invalid('as: only one collection can get another name: name it in collections');
  const warnings = [...manifest.warnings];
  const collections = chosen.collections.map((collection) =>
    planCollection(collection, request, planning, warnings),
  );
  const cut = await wholeCut(chosen, request.to === 'snapshot' ? -Infinity : wantedMs, planning);
  const { points, completion } = cut;
  const { lastMs, isOpen } = chosen;
  const missing = await findMissing(
    { ...planning, ...chosen, points: cut.found },
    {
      namedMs: wantedMs < lastMs ? wantedMs : null,
      isOfAll: request.collections === undefined && request.as === undefined,
    },
  );
  const fallsShort = wantedMs !== Infinity && wantedMs > Math.ceil(lastMs);
  const isSplit = completion !== null && !isWhole(completion);
  // A date in the future does no harm if the caller has chosen the backup, or if it has commits just before the moment.
  const isAsNamed =
    wantedMs === Infinity
      ? request.backup !== undefined
      : [...cut.found.values()].every(({ timeMs }) => wantedMs - timeMs < clockToleranceMs);
  const lacks = [
    ...(fallsShort
      ? [`backup ${manifest.id} reaches only to ${timeText(lastMs)}, not to ${timeText(wantedMs)}`]
      : []),
    ...(isInFuture(lastMs) && !isAsNamed
      ? [`backup ${manifest.id} is dated in the future, at ${timeText(lastMs)}, so it may lack recent writes`]
      : []),
    ...missing.warnings,
    ...(isSplit ? splitWarnings(completion) : []),
  ];
  warnings.push(...lacks);
  if (missing.isAtSnapshot) lacks.push(...manifest.warnings);
  // Do not overwrite existing collections if the backup may lack writes from before the moment. That would undo more
  // writes than the caller has asked for.
  if (
    lacks.length > 0 &&
    request.allowIncomplete !== true &&
    collections.some(({ created }) => created === null)
  ) {
    if (
      isOpen &&
      (fallsShort || missing.isUndecided || (isSplit && Math.abs(lastMs - wantedMs) < readAheadMs))
    )
      throw jobWaits(`the archive does not have all writes up to ${timeText(wantedMs)} yet`);
    if (request.dryRun !== true)
      throw new PgquorumError(
        'restore_incomplete',
        `${lacks.join('; ')}. Nothing was changed. Choose another moment, restore under another name, or accept ` +
          'the loss with allowIncomplete (--allow-incomplete)',
      );
  }
  if (completion !== null) planning.onCompletion?.(completion);
  const completed = completion?.completed ?? null;
  const isEmpty = [...topology.collections.values()].every(({ live }) => live === null);
  // Only a cluster that did not make the backup needs new node numbers (numbers.pg.ts). A cluster that once had one of
  // the backup's collections most likely made the backup.
  const isOther = manifest.collections.every(({ name }) => !topology.collections.has(name));
  const isComplete = lacks.length === 0;
  const takesNumbers = isEmpty && isOther;
  return { backup: manifest.id, points, completed, collections, takesNumbers, isComplete, warnings };
}

/**
 * Chooses the backup that comes closest to the moment. An older backup may be closer, if the newer ones have no
 * archive.
 */
async function chooseBackup(
  request: RestoreRequest,
  wantedMs: number,
  planning: Planning,
): Promise<Candidate> {
  const { target } = planning;
  const fitting = await backupsWith(request, target);
  let best: Candidate | undefined;
  for (const manifest of fitting) {
    if (manifest.nodes.some(({ at }) => Date.parse(at) > wantedMs)) continue;
    if (best !== undefined && !manifest.hasArchive) continue;
    const candidate = await candidateOf(manifest, request, planning);
    if (best === undefined || isCloser(candidate, best, wantedMs))
      best = {
        ...candidate,
        isOpen: candidate.isOpen && manifest === fitting.find((backup) => backup.hasArchive),
      };
    if (manifest.hasArchive || request.to === 'snapshot') break;
  }
  if (best !== undefined) return best;
  const oldest = fitting.at(-1)!;
  const first = oldest.nodes
    .map(({ at }) => at)
    .toSorted()
    .at(-1)!;
  throw new PgquorumError(
    'backup_not_found',
    `no backup in ${target.place} reaches back to ${request.to}: the earliest moment is ${first}, of ${oldest.id}`,
  );
}

/** Whether the archive of an older backup comes closer to the moment than a newer backup without an archive. */
const isCloser = (archived: Candidate, newer: Candidate, wantedMs: number): boolean =>
  isInFuture(newer.lastMs) || isInFuture(archived.lastMs)
    ? archived.isOpen
    : Math.min(archived.lastMs, wantedMs) > Math.min(newer.lastMs, wantedMs);

/** Returns the backups that fit the request, newest first. Throws if there is none. */
async function backupsWith(
  { backup, collections }: RestoreRequest,
  target: BackupTarget,
): Promise<Manifest[]> {
  const { backups, damaged } =
    backup === undefined
      ? await listBackups(target)
      : { backups: [await readManifest(target, backup)], damaged: [] };
  // If the newest backup is damaged, fail instead of silently using an older one. `readManifest` throws the error.
  if (damaged[0] !== undefined && damaged[0] > (backups[0]?.id ?? '')) await readManifest(target, damaged[0]);
  // Skip backups without collections: a new cluster may have written one to the same target.
  const filled = backups.filter((manifest) => backup !== undefined || manifest.collections.length > 0);
  const isOfEverything = collections === undefined && filled.some(({ isOfAll }) => isOfAll);
  const fitting = filled.filter((manifest) =>
    isOfEverything
      ? manifest.isOfAll
      : (collections ?? []).every((name) =>
          manifest.collections.some((collection) => collection.name === name),
        ),
  );
  if (fitting.length > 0) return fitting;
  const what = collections === undefined ? '' : ` with ${collections.join(', ')}`;
  throw new PgquorumError(
    'backup_not_found',
    `${target.place} has no backup${backup ? ` ${backup}` : ''}${what}`,
  );
}

async function candidateOf(
  manifest: Manifest,
  request: RestoreRequest,
  planning: Planning,
): Promise<Candidate> {
  const { target, signal } = planning;
  const collections = manifest.collections.filter(({ name }) => request.collections?.includes(name) ?? true);
  // The dumps of one node are enough, unless a collection has a replication factor or is leased. Then the parts of a
  // transaction are on several nodes, and all dumps are needed.
  const hasParts = collections.some(({ definition }) => isSpread(definition));
  const dumped = collections.flatMap(({ dumps }) => (hasParts ? dumps : dumps.slice(0, 1)));
  const used = manifest.nodes.filter(({ name }) => dumped.some(({ node }) => node === name));
  const nodes = used.length > 0 ? used : manifest.nodes.slice(0, 1);
  let lastMs = Infinity;
  for (const node of nodes) {
    const { last } = await archiveReach({ target, backup: manifest.id, node, signal });
    lastMs = Math.min(lastMs, last.timeMs);
  }
  return { manifest, collections, nodes, lastMs, isOpen: Math.abs(wallClockMs() - lastMs) < archiveLagMs };
}

const isWhole = ({ incomplete, short }: Completion): boolean => incomplete.length + short.length === 0;

/** The restore points for a moment, and the later commits that complete its transactions. */
async function wholeCut(chosen: Candidate, wantedMs: number, planning: Planning) {
  const { manifest, collections, lastMs } = chosen;
  const maySplit = manifest.hasArchive && collections.some(({ definition }) => isSpread(definition));
  const cutAt = async (timeMs: number) => {
    const found = await pointsOf(chosen, timeMs, planning);
    const completion = maySplit
      ? await completeCut({ ...planning, manifest, collections, points: found })
      : null;
    const points: RestorePlan['points'] = Object.fromEntries(
      [...found].map(([{ name }, point]) => [
        name,
        { ...point, position: String(point.position), later: completion?.later[name] },
      ]),
    );
    return { found, points, completion };
  };
  const cut = await cutAt(wantedMs);
  if (cut.completion === null || isWhole(cut.completion) || wantedMs !== Infinity) return cut;
  for (const backMs of stepsBackMs) {
    const earlier = await cutAt(lastMs - backMs);
    if (isWhole(earlier.completion!)) return earlier;
  }
  return cut;
}

const splitWarnings = ({ incomplete, short }: Completion): string[] => [
  ...(incomplete.length === 0
    ? []
    : [
        `the archive lacks a part of these transactions, so they may be restored in part: ${idsText(incomplete)}`,
      ]),
  ...short.map(
    (node) =>
      `other nodes have later writes of ${node} than its archive, so its last transactions may be restored in part`,
  ),
];

/**
 * Chooses the restore point of each node. All nodes are restored up to the same time. Otherwise one node's archive
 * could supply replicated rows of a transaction that lies after the restore point of the node that wrote them.
 */
async function pointsOf(
  { manifest, nodes, lastMs }: Candidate,
  wantedMs: number,
  { target, signal }: Planning,
): Promise<Map<BackupNode, RestorePoint>> {
  const points = new Map<BackupNode, RestorePoint>();
  for (const node of nodes) {
    const source = { target, backup: manifest.id, node, signal };
    let point = { position: BigInt(node.position), timeMs: Date.parse(node.at) };
    if (wantedMs >= point.timeMs) point = await pointBefore(source, wantedMs);
    if (nodes.length > 1 && point.timeMs > lastMs) point = await pointBefore(source, lastMs);
    points.set(node, point);
  }
  return points;
}

function planCollection(
  source: BackupCollection,
  { as }: RestoreRequest,
  planning: Planning,
  warnings: string[],
): PlannedCollection {
  const { topology, nodes, live, placement } = planning;
  const name = as ?? source.name;
  if (collectionNamed(topology, name).live !== null) {
    if (as === undefined) return { source: source.name, name, created: null };
    throw new PgquorumError(
      'collection_exists',
      `collection ${name} exists: drop it, or choose another name`,
    );
  }
  checkNoAlias(topology, name);
  const definition: CollectionDefinition =
    as === undefined ? source.definition : { ...source.definition, writes: 'any' };
  if (definition.writes === 'leased' && withoutLearners(topology, presentNodes(topology)).length === 2)
    throw twoNodes();
  if (definition.replicationFactor === undefined)
    return { source: source.name, name, created: { definition, replicas: [] } };
  const factor = Math.min(definition.replicationFactor, withoutLearners(topology, nodes).length);
  if (factor < definition.replicationFactor)
    warnings.push(
      `${name} keeps its replication factor, but each shard is on ${factor} of the nodes until more join`,
    );
  if (live.length < factor)
    throw new PgquorumError('replicas_unavailable', `${name} needs ${factor} nodes that can be reached`);
  const usable = live.map((node) => node.name);
  const replicas = newReplicas(topology, { name, definition }, { ...placement, usable });
  return { source: source.name, name, created: { definition, replicas } };
}

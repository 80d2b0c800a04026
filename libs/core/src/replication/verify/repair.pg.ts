/**
 * Repairs keys in which nodes differ. Versions are merged as whole states: first from all nodes into one, then from
 * there into the others, so that all end up equal. A row without a version first gets a version with the lowest
 * possible time. So it never wins a conflict, and is kept as a loser if other nodes have a version. If rows were
 * changed without firing the triggers and all nodes have the same version, only the operator can decide: the rows of
 * the preferred node get a new version.
 */
import { UnversionedRows } from '../apply/target/outcomes.ts';
import { stampRows } from '../apply/target/stamp.pg.ts';
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { keyText, type KeyTexts } from '../../model/changes/change.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import {
  absentView,
  differenceOf,
  hasAll,
  bypassedTriggers,
  type DifferenceKind,
  type KeyView,
  type KeyViews,
} from './compare.ts';
import { NodeCopy } from '../copy/copy.pg.ts';
import type { RefusedState } from '../copy/port.ts';
import { preferRows } from '../apply/transaction/prefer-row.pg.ts';
import type { Outcome } from './report.ts';
import type { Repair } from './request.ts';
import type { VerifyNode } from './verify-node.pg.ts';

export interface FoundDifference {
  readonly key: KeyTexts;
  readonly kind: DifferenceKind;
  readonly views: KeyViews;
}

export interface Repaired {
  readonly outcome: Outcome;
  readonly reason?: string;
}

export interface RepairOptions {
  readonly cluster: string;
  readonly collection: string;
  readonly repair: Repair;
  /** The nodes that hold the shard of the keys. */
  readonly replicas: readonly VerifyNode[];
  /**
   * Nodes that do not hold the shard, but have data of these keys. That data is copied to the replicas. Later it is
   * cleaned up on these nodes, like all rows on a node that does not hold their shard.
   */
  readonly guests: readonly VerifyNode[];
  readonly horizon: Clock;
  /**
   * True if all replicas have the same purge horizon, so that none of them was restored to an earlier state. A replica
   * that lacks a key's version has then lost the key, and has not purged it.
   */
  readonly even: boolean;
  readonly limiters: Limiters | undefined;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

export async function readViews(
  replicas: readonly VerifyNode[],
  keys: readonly KeyTexts[],
): Promise<Map<string, KeyViews>> {
  const found = await Promise.all(replicas.map((node) => node.views(keys)));
  return new Map(
    keys.map((key) => [
      keyText(key),
      new Map(
        replicas.map((node, at): [string, KeyView] => [
          node.name,
          found[at]!.get(keyText(key)) ?? absentView,
        ]),
      ),
    ]),
  );
}

/** Returns the outcome for each difference, in the same order. */
export async function repairKeys(
  options: RepairOptions,
  differences: readonly FoundDifference[],
): Promise<Repaired[]> {
  if (options.repair.kind === 'none' || differences.length === 0)
    return differences.map(() => ({ outcome: 'found' }));
  const refused = new Map<string, Repaired>();
  await stamp(options, differences);
  const mergeable = differences.filter((difference) => !bypassedTriggers(difference.kind));
  await mergeAll(options, mergeable, refused);
  const keys = differences.map((difference) => difference.key);
  let views = await readViews(options.replicas, keys);
  if (await prefer(options, keys, views, refused)) views = await readViews(options.replicas, keys);
  return differences.map((difference) =>
    outcomeOf(difference, views.get(keyText(difference.key))!, refused, options),
  );
}

async function stamp(
  { replicas, guests, collection, logger }: RepairOptions,
  differences: readonly FoundDifference[],
): Promise<void> {
  for (const { name, node } of [...replicas, ...guests]) {
    const keys = differences
      .filter(({ views }) => views.get(name)!.present && views.get(name)!.version === null)
      .map(({ key }) => key);
    if (keys.length > 0) await stampRows(node.address, new UnversionedRows(collection, keys), logger);
  }
}

async function mergeAll(
  options: RepairOptions,
  found: readonly FoundDifference[],
  refused: Map<string, Repaired>,
): Promise<void> {
  const { replicas, guests, repair, even } = options;
  const hub = replicas.find((node) => repair.kind === 'prefer' && node.name === repair.node) ?? replicas[0]!;
  const others = replicas.filter((node) => node !== hub);
  const pairs = [
    ...[...others, ...guests].map((other) => ({ source: other, target: hub })),
    ...others.map((other) => ({ source: hub, target: other })),
  ];
  for (const pair of pairs)
    for (const [lost, group] of Map.groupBy(
      found,
      ({ views }) => even && views.get(pair.target.name)!.version === null,
    ))
      await copy(
        options,
        { ...pair, lost },
        group.map((difference) => difference.key),
        refused,
      );
}

type CopyOptions = Pick<RepairOptions, 'cluster' | 'collection' | 'limiters' | 'logger' | 'signal'>;

/** Merges the states of these keys into the target. Returns the states that its table refuses. */
export async function mergeKeys(
  options: CopyOptions & Pick<RepairOptions, 'even'>,
  pair: { readonly source: VerifyNode; readonly target: VerifyNode },
  keys: readonly KeyTexts[],
): Promise<RefusedState[]> {
  const views = await pair.target.views(keys);
  const refused: RefusedState[] = [];
  for (const [lost, group] of Map.groupBy(
    keys,
    (key) => options.even && views.get(keyText(key))!.version === null,
  ))
    refused.push(...(await copy(options, { ...pair, lost }, group)));
  if (refused.length > 0)
    options.logger.warn(
      { from: pair.source.name, to: pair.target.name, rows: refused.length },
      'a table refuses rows that another node has',
    );
  return refused;
}

/** Returns the states that the target has not written, and notes the reasons in `refused`. */
async function copy(
  { cluster, collection, limiters, logger, signal }: CopyOptions,
  {
    source,
    target,
    lost,
  }: { readonly source: VerifyNode; readonly target: VerifyNode; readonly lost: boolean },
  keys: readonly KeyTexts[],
  refused = new Map<string, Repaired>(),
): Promise<RefusedState[]> {
  const left: RefusedState[] = [];
  await using copying = await NodeCopy.open({
    cluster,
    source: source.node,
    target: target.node,
    limiters,
    logger,
    signal,
    copied: lost,
    keeps: { kind: 'waiting' },
  });
  for await (const step of copying.keys(collection, keys)) {
    for (const { key, sqlstate } of step.refused)
      refused.set(keyText(key), {
        outcome: 'refused',
        reason: `${target.name} refused the row${sqlstate === null ? '' : ` with SQLSTATE ${sqlstate}`}`,
      });
    for (const { key } of step.waiting)
      refused.set(keyText(key), {
        outcome: 'left',
        reason:
          `${target.name} has parked the row, and writes it when another row no longer uses the same unique ` +
          'value',
      });
    left.push(...step.refused, ...step.waiting);
  }
  return left;
}

/** With `prefer:<node>`: gives that node's rows new versions, and copies them. Returns whether any key needed that. */
async function prefer(
  options: RepairOptions,
  keys: readonly KeyTexts[],
  views: ReadonlyMap<string, KeyViews>,
  refused: Map<string, Repaired>,
): Promise<boolean> {
  const { repair, replicas } = options;
  if (repair.kind !== 'prefer') return false;
  const preferred = replicas.find((node) => node.name === repair.node);
  if (preferred === undefined) return false;
  const wanted = keys.flatMap((key) => {
    const found = views.get(keyText(key))!;
    const kind = differenceOf(found);
    const version = found.get(preferred.name)!.version;
    return kind !== null && bypassedTriggers(kind) && version !== null ? [{ key, dot: version.dot }] : [];
  });
  if (wanted.length === 0) return false;
  const written = new Set(await preferRows(preferred.client, preferred.table, wanted));
  const copied = wanted.map((row) => row.key).filter((key) => written.has(keyText(key)));
  for (const other of replicas)
    if (other !== preferred)
      await copy(options, { source: preferred, target: other, lost: false }, copied, refused);
  return true;
}

function outcomeOf(
  found: FoundDifference,
  now: KeyViews,
  refused: ReadonlyMap<string, Repaired>,
  { horizon, repair }: RepairOptions,
): Repaired {
  const kind = differenceOf(now);
  if (kind === null) return { outcome: 'repaired' };
  const left = refused.get(keyText(found.key));
  if (left !== undefined) return left;
  if (bypassedTriggers(kind)) {
    if (repair.kind === 'merge')
      return { outcome: 'left', reason: 'no version shows which row is correct: repair with prefer:<node>' };
    return {
      outcome: 'left',
      reason: 'the key was written during the repair, or the preferred node does not hold it',
    };
  }
  // The key also counts as repaired if all nodes have the missing changes now, and it was written again meanwhile.
  const changed = [...found.views].some(([node, view]) => view.versionHash !== now.get(node)?.versionHash);
  return changed && hasAll(found.views, now, horizon)
    ? { outcome: 'repaired' }
    : { outcome: 'left', reason: 'the nodes still differ' };
}

/** The state of rebalancing in the topology, and the events that start an automatic rebalance. Pure. */
import type { RebalanceMode } from '../../platform/config/settings.ts';
import {
  downNodes,
  fullNodes,
  livenessOf,
  presentNodes,
  type Command,
  type Topology,
} from '../../topology/index.ts';

export interface RebalanceSettings {
  readonly rebalance: RebalanceMode;
  readonly rebalanceAfterMs: number;
}

/** The facts about the cluster that matter for rebalancing. When they change, the leader makes a new plan. */
export interface Situation {
  readonly mode: RebalanceMode;
  readonly nodes: readonly string[];
  readonly failed: readonly string[];
  /** The other nodes that are not up. Empty while no node has failed. */
  readonly away: readonly string[];
}

/** The rebalance settings that are stored in the topology, by name. */
interface Stored {
  /** Overrides the rebalance mode in the settings of the processes, unless it is null. */
  readonly 'rebalance-mode': RebalanceMode | null;
  /** The last rebalance job that has begun. */
  readonly 'rebalance-job': { readonly job: string; readonly ended: boolean };
  /** The last situation for which a leader has planned. */
  readonly 'rebalance-situation': Situation;
}

export const stored = <N extends keyof Stored>({ settings }: Topology, name: N): Stored[N] | null =>
  (settings.get(name)?.value ?? null) as Stored[N] | null;

export const revisionOf = ({ settings }: Topology, name: keyof Stored): number =>
  settings.get(name)?.revision ?? 0;

/** The command that stores a setting. It is refused if the setting has changed since `topology` was read. */
export const storing = <N extends keyof Stored>(topology: Topology, name: N, value: Stored[N]): Command => ({
  kind: 'set',
  name,
  revision: revisionOf(topology, name),
  value,
});

export const modeOf = (topology: Topology, settings: Pick<RebalanceSettings, 'rebalance'>): RebalanceMode =>
  stored(topology, 'rebalance-mode') ?? settings.rebalance;

/** Whether shards move by themselves when a node joins, fails or is back. */
export const movesShards = (mode: RebalanceMode): boolean => mode === 'on' || mode === 'load';

/** The names of the nodes that have been down for long. */
export const failedNodes = (
  topology: Topology,
  { rebalanceAfterMs }: Pick<RebalanceSettings, 'rebalanceAfterMs'>,
  nowMs: number,
): string[] => downNodes(topology, nowMs - rebalanceAfterMs);

export const isUp = (topology: Topology, name: string): boolean =>
  presentNodes(topology).some((node) => node.name === name && livenessOf(topology, node) === 'up');

export function situationOf(topology: Topology, settings: RebalanceSettings, nowMs: number): Situation {
  // A new node counts only once it is up. A plan made before that would give it no shards, and no other plan would
  // follow.
  const before = stored(topology, 'rebalance-situation')?.nodes;
  const nodes = fullNodes(topology)
    .filter(({ joining }) => joining === null)
    .map(({ name }) => name)
    .filter((name) => (before?.includes(name) ?? true) || isUp(topology, name));
  // A failed node counts as back only when it has caught up.
  const known = [
    ...(stored(topology, 'rebalance-situation')?.failed ?? []),
    ...failedNodes(topology, settings, nowMs),
  ];
  const notUp = nodes.filter((name) => !isUp(topology, name));
  const failed = notUp.filter((name) => known.includes(name));
  const away = failed.length === 0 ? [] : notUp.filter((name) => !failed.includes(name));
  return { mode: modeOf(topology, settings), nodes, failed, away };
}

export interface Occasion {
  /** What has changed, in words. Empty when a cluster is checked for the first time, unless a node has failed. */
  readonly causes: readonly string[];
  /**
   * If true, the plan only replaces failed nodes and spreads replicas over zones. A join or a leave has already moved
   * the shards that placement asks for, and a failure needs only replacements. Further moves would copy data without
   * need.
   */
  readonly repairsOnly: boolean;
}

/** Compares two situations, and returns the reasons for a new plan. Null if nothing has changed. */
export function occasionOf(known: Situation | null, now: Situation): Occasion | null {
  const before = known ?? { ...now, failed: [], away: [] };
  const added = (list: 'nodes' | 'failed' | 'away', from: Situation, to: Situation): string[] =>
    to[list].filter((name) => !from[list].includes(name));
  const back = (list: 'failed' | 'away'): string[] =>
    added(list, now, before).filter((name) => now.nodes.includes(name) && !now.failed.includes(name));
  // A change between `on` and `load` starts no rebalance by count, which would undo the moves of hot shards.
  const isNewMode = before.mode !== now.mode && !(movesShards(before.mode) && movesShards(now.mode));
  const causes = [
    ...added('nodes', before, now).map((name) => `${name} has joined`),
    ...added('nodes', now, before).map((name) => `${name} has left`),
    ...added('failed', before, now).map((name) => `${name} has been down for long`),
    ...[...back('failed'), ...back('away')].map((name) => `${name} is back`),
    ...(isNewMode ? [`the mode is now ${now.mode}`] : []),
  ];
  if (known !== null && causes.length === 0 && added('away', before, now).length === 0) return null;
  return { causes, repairsOnly: movesShards(now.mode) && !isNewMode && back('failed').length === 0 };
}

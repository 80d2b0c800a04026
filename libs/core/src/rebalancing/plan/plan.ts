/** The steps of a rebalance, and their reasons. Users see this as the answer of a dry run. Pure. */
import type { WeightedNode } from '../../model/placement/parts.ts';

export const measures = ['count', 'bytes', 'load'] as const;
export type Measure = (typeof measures)[number];

export interface PlanNode extends WeightedNode {
  /** `away`: the node keeps its shards, and gets no new ones. `failed`: it has been down for long, and is replaced. */
  readonly state: 'up' | 'away' | 'failed';
}

export interface PlanStep {
  /** `prefer` makes another replica the primary, and copies nothing. */
  readonly kind: 'move' | 'prefer';
  readonly collection: string;
  readonly shard: number;
  readonly from: string;
  readonly to: string;
  /** The replicas before this step. */
  readonly replicas: readonly string[];
  /** The rows and bytes that this step copies. */
  readonly rows: number;
  readonly bytes: number;
  readonly cause: 'failure' | 'zones' | 'sets' | 'balance';
  readonly reason: string;
}

export interface Holdings {
  readonly shards: number;
  readonly primaryOf: number;
  readonly bytes: number;
  readonly load: number;
}

export interface PlannedNode extends PlanNode {
  /** How much the node should hold, in the measure `by` of the plan: shards, bytes or load. */
  readonly share: number;
  readonly before: Holdings;
  readonly after: Holdings;
}

export interface RebalancePlan {
  readonly by: Measure;
  readonly summary: string;
  /** The smallest amount that must move so that every node has its share, in the measure `by`. */
  readonly needed: number;
  /** The amount that the steps move, in the measure `by`. */
  readonly moved: number;
  readonly steps: readonly PlanStep[];
  readonly nodes: readonly PlannedNode[];
  /** Each note names something that the plan leaves as it is, and says why. */
  readonly notes: readonly string[];
}

export const rounded = (amount: number): number => Math.round(amount * 100) / 100;

export function amountText(amount: number, by: Measure): string {
  if (by === 'count') return `${rounded(amount)} ${rounded(amount) === 1 ? 'shard' : 'shards'}`;
  if (by === 'load') return `a load of ${rounded(amount)}/s`;
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, amount)) / 10));
  return `${rounded(amount / 1024 ** power)} ${['bytes', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

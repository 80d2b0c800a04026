/**
 * The steps of a simulated history. Steps are plain data. Their raw numbers are mapped to existing nodes and keys when
 * they run, and a step that is not possible then does nothing. So every part of a history is a valid history, which is
 * needed to shrink a failure.
 */
import type { Operations } from '#core/model/crdt/operation.ts';
import { Prng } from './prng.ts';

export const someOperations: readonly Operations[] = [
  { count: { increment: 1 } },
  { count: { decrement: 2 } },
  { count: { increment: 5 }, tags: { add: 'x' } },
  { tags: { add: 'x' } },
  { tags: { remove: 'x' } },
  { tags: { add: 'y' } },
];

export interface Write {
  readonly key: number;
  readonly deleted: boolean;
  /** Writes of one key with the same number belong to one gateway request. Null means plain SQL. */
  readonly request: number | null;
  /**
   * Two bit masks: the wide columns that an update leaves unchanged, and those that get short values. By default all
   * get short values.
   */
  readonly wide?: { readonly keeps: number; readonly short: number };
  /**
   * Instead of a plain write, an update changes the key of the row `from` to `key`. An existing row with that key is
   * deleted first, or with `atOnce` in the same statement.
   */
  readonly move?: { readonly from: number; readonly atOnce: boolean };
  /** Instead of a plain write, the operation with this index in `someOperations` is executed on the CRDT fields. */
  readonly operation?: number;
}

export type Step =
  /** One transaction. If it writes a key twice, only the last version is published. */
  | { readonly kind: 'write'; readonly node: number; readonly writes: readonly Write[] }
  /** An operation on the CRDT fields of a row. */
  | { readonly kind: 'operate'; readonly node: number; readonly key: number; readonly pick: number }
  /** A call that writes the row of a conflict record again, or closes the record without a write. */
  | { readonly kind: 'restore' | 'resolve'; readonly node: number; readonly pick: number }
  /** Advances the time on all nodes. `skewMs` sets the clock error of one node. */
  | { readonly kind: 'time'; readonly ms: number; readonly node: number; readonly skewMs: number | null }
  /**
   * The reader on `to` takes more transactions from the log of `from`. The bits of `reread` choose the changes that are
   * re-read as whole states.
   */
  | {
      readonly kind: 'capture';
      readonly from: number;
      readonly to: number;
      readonly count: number;
      readonly reread: number;
    }
  /**
   * Applies captured transactions as one batch. With `waits`, a transaction whose base version has not arrived yet
   * waits, instead of being parked.
   */
  | {
      readonly kind: 'deliver';
      readonly from: number;
      readonly to: number;
      readonly count: number;
      readonly waits?: boolean;
    }
  /** One edge captures and applies everything at once, and so overtakes the other edges. */
  | { readonly kind: 'overtake'; readonly from: number; readonly to: number; readonly waits: boolean }
  /** Tries the parked transactions of an edge again. The node `first` is asked for rows before the others. */
  | { readonly kind: 'unpark'; readonly from: number; readonly to: number; readonly first: number }
  /** The node is lost permanently, with all changes that it has not delivered. */
  | { readonly kind: 'lose'; readonly node: number }
  /**
   * The reader crashes while it applies a transaction that arrived in parts, after `part` of its changes, in either
   * order. It continues `back` transactions before the last one that was applied completely. Messages that were on
   * their way are lost and sent again, and applied changes arrive again.
   */
  | {
      readonly kind: 'crash';
      readonly from: number;
      readonly to: number;
      readonly back: number;
      readonly part: number;
      readonly reversed: boolean;
    }
  /** Disconnects a node from all others for a long time, or connects it again. Clients still write to it. */
  | { readonly kind: 'away'; readonly node: number }
  /**
   * Purges tombstones as far as this is allowed now. Starts `rounds` rounds. If `synced` is set, everything that can
   * arrive does so before each round. If the rounds lead to a new horizon, some nodes raise theirs to it. After all
   * nodes have done so, some nodes delete tombstones.
   */
  | {
      readonly kind: 'purge';
      readonly rounds: number;
      readonly synced: boolean;
      /** Parked transactions stay parked, even with `synced`. */
      readonly leavesParked?: boolean;
      /** If `key` is set, this node deletes that key before the purge. */
      readonly node: number;
      readonly key: number | null;
      readonly raise: number;
      readonly deletes: number;
    }
  /** Repair: sends the whole state of a key to another node, with its remembered requests. */
  | { readonly kind: 'repair'; readonly from: number; readonly to: number; readonly key: number };

export interface History {
  readonly seed: number;
  readonly nodes: number;
  readonly keys: number;
  /** Each key is written on one node only. */
  readonly oneWriter: boolean;
  readonly steps: readonly Step[];
}

const hourMs = 3_600_000;
const skewsMs = [0, hourMs, -24 * hourMs, -5, 3];

/** Most histories have wide columns. These are added to a plain history, using a separate random generator. */
export function makeHistory(seed: number): History {
  const plain = makePlainHistory(seed);
  const prng = new Prng(~seed);
  if (prng.chance(25)) return plain;
  const nodes = Math.max(3, plain.nodes);
  const overtakePercent = prng.between(10, 70);
  const unparkPercent = prng.between(0, 15);
  const steps = plain.steps.flatMap((step): Step[] => {
    const from = prng.below(60);
    const to = prng.below(60);
    const first = prng.below(60);
    const more: Step[] = prng.chance(unparkPercent) ? [{ kind: 'unpark', from, to, first }] : [];
    if ((step.kind === 'write' || step.kind === 'operate') && prng.chance(overtakePercent))
      more.push({ kind: 'overtake', from: step.node, to, waits: prng.chance(40) });
    return [widened(prng, step), ...more];
  });
  if (prng.chance(20))
    steps.splice(prng.between(steps.length >> 1, steps.length), 0, { kind: 'lose', node: prng.below(60) });
  return { ...plain, nodes, steps };
}

function widened(prng: Prng, step: Step): Step {
  if (step.kind === 'deliver') return { ...step, waits: prng.chance(40) };
  if (step.kind === 'purge') return { ...step, leavesParked: prng.chance(50) };
  if (step.kind !== 'write') return step;
  const wide = (write: Write): Write => {
    if (prng.chance(10)) return { ...write, move: { from: prng.below(60), atOnce: prng.chance(40) } };
    const keeps = prng.chance(40) ? 3 : prng.below(3);
    return { ...write, wide: { keeps, short: prng.chance(10) ? prng.between(1, 3) : 0 } };
  };
  const writes = step.writes.flatMap((write) => {
    if (prng.chance(80)) return [wide(write)];
    const again = { ...write, deleted: false };
    const other = prng.chance(25) ? { ...again, operation: prng.below(60) } : wide(again);
    return prng.chance(50) ? [wide(write), other] : [other, wide(write)];
  });
  return { ...step, writes };
}

/** A history in which no value is stored out of line, and no node is lost. */
function makePlainHistory(seed: number): History {
  const prng = new Prng(seed);
  const nodes = prng.between(2, 5);
  const keys = prng.between(1, 3);
  const oneWriter = prng.chance(10);
  const length = prng.between(10, 140);
  // Some histories replicate almost nothing before the end, others after nearly every write.
  const quiet = prng.between(1, 40);
  const requestPercent = prng.chance(30) ? 0 : prng.between(10, 80);
  const operatePercent = prng.chance(50) ? 0 : prng.between(10, 70);
  const purgePercent = prng.chance(65) ? 0 : prng.between(8, 25);
  const steps = Array.from({ length }, () =>
    makeStep(prng, { quiet, requestPercent, operatePercent, purgePercent }),
  );
  return { seed, nodes, keys, oneWriter, steps };
}

function makeStep(
  prng: Prng,
  options: {
    readonly quiet: number;
    readonly requestPercent: number;
    readonly operatePercent: number;
    readonly purgePercent: number;
  },
): Step {
  const node = prng.below(60);
  const other = prng.below(60);
  if (prng.chance(options.purgePercent)) {
    if (prng.chance(8)) return { kind: 'away', node };
    // Reads an old part of the log again.
    if (prng.chance(40))
      return { kind: 'crash', from: node, to: other, back: prng.between(5, 60), part: 0, reversed: false };
    return {
      kind: 'purge',
      rounds: prng.chance(60) ? 3 : 1,
      synced: prng.chance(60),
      node,
      key: prng.chance(60) ? other : null,
      raise: prng.chance(75) ? 5 : prng.between(1, 4),
      deletes: prng.chance(75) ? 31 : prng.below(32),
    };
  }
  const turn = prng.below(60 + options.quiet);
  if (turn < 26)
    return {
      kind: 'capture',
      from: node,
      to: other,
      count: prng.between(1, 4),
      reread: prng.chance(30) ? prng.below(16) : 0,
    };
  if (turn < 50) return { kind: 'deliver', from: node, to: other, count: prng.between(1, 5) };
  if (turn < 53)
    return {
      kind: 'crash',
      from: node,
      to: other,
      back: prng.below(6),
      part: prng.below(4),
      reversed: prng.chance(50),
    };
  if (turn < 54) return { kind: 'repair', from: node, to: other, key: prng.below(60) };
  if (turn < 57)
    return {
      kind: 'time',
      ms: prng.below(4),
      node,
      skewMs: prng.chance(40) ? skewsMs[prng.below(skewsMs.length)]! : null,
    };
  if (turn < 59) return { kind: prng.chance(60) ? 'restore' : 'resolve', node, pick: prng.below(60) };
  if (prng.chance(options.operatePercent))
    return { kind: 'operate', node, key: prng.below(60), pick: prng.below(60) };
  const writes = Array.from({ length: prng.chance(15) ? prng.between(2, 3) : 1 }, (): Write => ({
    key: prng.below(60),
    deleted: prng.chance(options.purgePercent === 0 ? 25 : 50),
    request: prng.chance(options.requestPercent) ? prng.below(3) : null,
  }));
  return { kind: 'write', node, writes };
}

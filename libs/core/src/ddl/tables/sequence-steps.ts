/**
 * The rule by which each node gets its own numbers of a sequence. All nodes step by twenty times the original
 * increment, each from its own offset, called its place: place 0 draws 1, 21, 41, and place 1 draws 2, 22, 42. Most
 * sequences with an increment above one get ranges instead (sequence-ranges.ts).
 *
 * Attach, joining and restore use this rule. pgquorum.step_sequences has the rule in SQL, for sequences that a
 * replicated schema change makes. Pure.
 */
export interface NodeSequence {
  readonly increment: bigint;
  readonly start: bigint;
}

export interface Steps {
  readonly step: bigint;
  /** For each node, the remainder of its numbers modulo the step. */
  readonly remainders: readonly bigint[];
}

export interface StepOptions {
  /**
   * True if the increment of the first sequence was already multiplied by twenty, even if the sequences of the other
   * nodes do not show that.
   */
  readonly isStepped?: boolean;
  /**
   * How many nodes the cluster has had, including removed ones. The search for a free place begins at this count, so
   * that a new node does not draw the numbers of a removed one again.
   */
  readonly nodesEver?: number | undefined;
}

/** This many nodes can draw numbers at the same time. An `integer` then has 107 million numbers for each node. */
export const places = 20n;

export const remainder = (value: bigint, step: bigint): bigint => ((value % step) + step) % step;

/**
 * Whether an earlier attach, even a failed one, has multiplied the increment by twenty. That must not be done twice.
 */
export const looksStepped = ({ increment, start }: NodeSequence): boolean =>
  increment === places && start > 1n && start % places === 1n;

const divisor = (a: bigint, b: bigint): bigint => (b === 0n ? a : divisor(b, a % b));

/** Returns the common increment (`step`), and the distance between the numbers of two neighbouring nodes (`width`). */
function measure(nodes: readonly NodeSequence[], isStepped: boolean): { step: bigint; width: bigint } {
  const { increment: step, start: own } = nodes[0]!;
  // The greatest common divisor of the distances between the start values. It equals `step` if the sequences are still
  // plain copies of each other.
  const unit = nodes
    .filter(({ increment }) => increment === step)
    .reduce((found, { start }) => divisor(found, remainder(start - own, step)), step);
  if (unit === step && !isStepped) {
    // The smallest increment is the original one: an interrupted run may have changed only the first nodes.
    const width = nodes.map(({ increment }) => increment).reduce((a, b) => (a < b ? a : b));
    return { step: width * BigInt(Math.max(Number(places), nodes.length)), width };
  }
  if (step % places === 0n && unit % (step / places) === 0n) return { step, width: step / places };
  // The user has chosen these steps.
  return { step, width: unit < step ? unit : 1n };
}

/**
 * Gives each node its own remainder modulo the step. A node keeps its present remainder; if two have the same, the
 * earlier node keeps it. Returns null if no remainder is free for a node.
 */
export function stepsFor(
  nodes: readonly NodeSequence[],
  { isStepped = false, nodesEver = 0 }: StepOptions = {},
): Steps | null {
  const { step, width } = measure(nodes, isStepped);
  const zero = remainder(nodes[0]!.start - 1n, width) + 1n + BigInt(nodesEver) * width;
  const remainders: (bigint | undefined)[] = [];
  for (const { increment, start } of nodes) {
    const has = remainder(start, step);
    remainders.push(increment === step && !remainders.includes(has) ? has : undefined);
  }
  for (const at of nodes.keys())
    for (let next = 0n; remainders[at] === undefined; next += width) {
      if (next >= step) return null;
      const free = remainder(zero + next, step);
      if (!remainders.includes(free)) remainders[at] = free;
    }
  return { step, remainders: remainders as bigint[] };
}

/**
 * Jump consistent hashing (Lamping and Veach, 2014, https://arxiv.org/abs/1406.2294). A key jumps forward through
 * numbered buckets, and stays in the last one that it reaches. This needs no memory, and the keys are spread as evenly
 * as by a random choice. Pure and deterministic.
 *
 * The order of the nodes matters: it is the order in which they joined. When a node joins at the end, shards move only
 * to that node. If a node in the middle leaves, all later nodes move up, and many shards move. So jump hashing suits
 * clusters that only grow. The ring and rendezvous hashing suit clusters that change.
 *
 * A weight is a number of buckets: a node of weight 1 has ten. Changing the weight of a node also moves shards of all
 * later nodes.
 */
import { keyHash } from './key-hash.ts';
import { checkNodes, type Placement, type PlacementNode } from './placement.ts';

const bucketsOfWeightOne = 10;
/**
 * Limits the hash attempts in `preference`, because it could take very long to hit a node of small weight. Nodes that
 * were not hit by then are appended in the order in which they joined.
 */
const attemptsPerNode = 20;

export class JumpHash implements Placement {
  /** Names of the nodes, in the order in which the constructor got them. */
  readonly nodes: readonly string[];
  /** For each bucket, the index of its node in `nodes`. */
  readonly #owners: readonly number[];

  constructor(nodes: readonly PlacementNode[]) {
    checkNodes(nodes, 'list');
    this.nodes = nodes.map(({ name }) => name);
    this.#owners = nodes.flatMap(({ weight }, at) => Array<number>(bucketsOf(weight)).fill(at));
  }

  preference(shardKey: string, count: number = this.nodes.length): string[] {
    const wanted = Math.min(count, this.nodes.length);
    const found = new Set<number>();
    for (let attempt = 0; found.size < wanted && attempt < this.nodes.length * attemptsPerNode; attempt += 1)
      found.add(this.#owners[jump(keyOf(shardKey, attempt), this.#owners.length)]!);
    for (let at = 0; found.size < wanted; at += 1) found.add(at);
    return [...found].map((at) => this.nodes[at]!);
  }

  owner(shardKey: string): string | null {
    return this.preference(shardKey, 1)[0] ?? null;
  }
}

const bucketsOf = (weight: number): number => Math.max(1, Math.round(weight * bucketsOfWeightOne));

/** The 64-bit input for `jump`. It differs for each attempt. */
const keyOf = (shardKey: string, attempt: number): bigint =>
  (BigInt(keyHash(`${attempt}#${shardKey}`)) << 32n) | BigInt(keyHash(`${shardKey}#${attempt}`));

/**
 * The bucket of a key. There must be at least one bucket. The constant is the one from the paper, so that other
 * implementations get the same result.
 */
export function jump(key: bigint, buckets: number): number {
  let state = BigInt.asUintN(64, key);
  let bucket = 0;
  for (let next = 0; next < buckets;) {
    bucket = next;
    state = BigInt.asUintN(64, state * 2_862_933_555_777_941_757n + 1n);
    next = Math.floor((bucket + 1) * (2 ** 31 / Number((state >> 33n) + 1n)));
  }
  return bucket;
}

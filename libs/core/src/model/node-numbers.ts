/** Gives numbers to nodes. Pure. */
import { PgquorumError } from '../platform/errors/error.ts';
import type { NodeNumber } from './clocks/dot.ts';

export interface FoundNode {
  readonly name: string;
  readonly number: NodeNumber;
  /**
   * The number that the node takes after its server was restored or promoted. Null if the node has no spare number yet.
   */
  readonly spare: NodeNumber | null;
}

type Numbers = Omit<FoundNode, 'name'>;

/**
 * Gives the initial nodes of a cluster their numbers and spare numbers, in the order of the list. If an earlier
 * initialization was interrupted, a node keeps the numbers that it got then. Nodes that join later get their numbers
 * from the topology.
 */
export function assignNumbers(known: readonly (Numbers | null)[]): Numbers[] {
  const taken = known.flatMap((node) =>
    node === null ? [] : [node.number, ...(node.spare === null ? [] : [node.spare])],
  );
  const twice = taken.find((number, at) => taken.indexOf(number) !== at);
  if (twice !== undefined)
    throw new PgquorumError('node_misfit', `two nodes have the number ${twice}: one is a copy of the other`);
  let next = Math.max(0, ...taken);
  const numbers = known.map((node) => node?.number ?? (next += 1));
  return numbers.map((number, at) => ({ number, spare: known[at]?.spare ?? (next += 1) }) as Numbers);
}

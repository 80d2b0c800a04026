/**
 * The nodes of the cluster by their numbers, as each node has them in pgquorum.member. The topology decides who is a
 * member (cluster/control/). The lists in the settings only provide addresses.
 *
 * Invariant: a number that is retired on one node is retired. A retired number is never used again, so it does not
 * matter if some nodes have not heard of it yet. Pure.
 */
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { openAddress } from './sealed-address.ts';

export type MemberChange = 'leaving' | 'lost';

export interface MemberRow {
  readonly number: number;
  readonly name: string;
  readonly zone: string;
  readonly spare: boolean;
  readonly retired: boolean;
  /** The password is sealed (sealed-address.ts). */
  readonly url: string | null;
  readonly weight: number;
  /** How the node is being removed. For a retired number: how its node was removed. */
  readonly change: MemberChange | null;
}

/** Combines what several nodes know. */
export function joinMembers(views: readonly (readonly MemberRow[])[]): MemberRow[] {
  const joined = new Map<number, MemberRow>();
  for (const row of views.flat()) {
    const before = joined.get(row.number);
    joined.set(
      row.number,
      before === undefined
        ? row
        : {
            ...before,
            retired: before.retired || row.retired,
            // A spare number that was used once never becomes spare again.
            spare: before.spare && row.spare,
            url: before.url ?? row.url,
            change: worse(before.change, row.change),
          },
    );
  }
  return [...joined.values()].sort((a, b) => a.number - b.number);
}

const worse = (a: MemberChange | null, b: MemberChange | null): MemberChange | null =>
  a === 'lost' || b === 'lost' ? 'lost' : (a ?? b);

/** Returns true if all numbers of the node are retired. An unknown name does not count as removed. */
export function isRemoved(name: string, members: readonly MemberRow[]): boolean {
  const own = members.filter((member) => member.name === name);
  return own.length > 0 && own.every(({ retired }) => retired);
}

/**
 * Returns true if the node with this number was removed. If a node has only changed its number, this is false for the
 * old one.
 */
export const isRemovedNumber = (
  number: number,
  members: readonly Pick<MemberRow, 'number' | 'retired' | 'change'>[],
): boolean => members.some((one) => one.number === number && one.retired && one.change !== null);

/**
 * Returns true if the node was removed without handing over its data. Its database may come back under this name, so
 * the name is never given to another node.
 */
export const isLost = (name: string, members: readonly MemberRow[]): boolean =>
  isRemoved(name, members) && members.some((member) => member.name === name && member.change === 'lost');

export function refuseLostName(name: string, members: readonly MemberRow[]): void {
  if (isLost(name, members))
    throw new PgquorumError(
      'node_exists',
      `node ${name} was declared lost, and its database may return under this name: choose another name for the ` +
        'new node',
    );
}

/** Returns the current number of a node, as far as the other nodes know. */
export function numberOf(
  name: string,
  members: readonly MemberRow[],
): { readonly number: NodeNumber; readonly spare: NodeNumber | null } | null {
  const own = members.filter((member) => member.name === name && !member.retired);
  const number = own.filter(({ spare }) => !spare).at(-1)?.number;
  if (number === undefined) return null;
  const spare = own.find((member) => member.spare && member.number !== number)?.number ?? null;
  return { number: number as NodeNumber, spare: spare as NodeNumber | null };
}

export interface ResolvedNodes {
  readonly nodes: readonly NodeAddress[];
  /** Listed nodes that are not members any more. */
  readonly removed: readonly NodeAddress[];
}

/**
 * Returns the listed nodes without those that were removed, and the nodes that were added while the cluster ran. The
 * node `adding` is kept, even if a node with this name was removed before.
 */
export function resolveNodes(
  listed: readonly NodeAddress[],
  members: readonly MemberRow[],
  adding?: string,
): ResolvedNodes {
  const removed = listed.filter(({ name }) => name !== adding && isRemoved(name, members));
  const known = new Set(listed.map(({ name }) => name));
  const added = members.flatMap(({ name, zone, url, weight, spare, retired }): NodeAddress[] =>
    spare || retired || url === null || known.has(name)
      ? []
      : [{ name, zone, url: openAddress(url, listed), weight }],
  );
  return { nodes: [...listed.filter((node) => !removed.includes(node)), ...added], removed };
}

export const sameNames = (a: readonly { name: string }[], b: readonly { name: string }[]): boolean =>
  a.length === b.length && a.every(({ name }) => b.some((other) => other.name === name));

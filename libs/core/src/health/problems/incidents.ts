/**
 * Finds failovers and resyncs, for alerts. They may end between two scrapes, so each is reported for a while after it
 * began. An incident belongs to the node that has caused it: a failover of one node resyncs all its edges, in both
 * directions, and is one incident. Pure.
 */
import { slotIsGone, type Edge } from '../status/status.ts';
import type { ResyncFacts } from '../status/report.ts';
import type { Evidence, ExaminedNode } from './evidence.ts';

export interface Incident {
  readonly node: string;
  /**
   * - `unconfirmed`: its server has started, and its peers have not confirmed its database yet.
   * - `promoted`: its standby has taken over, and has all its writes.
   * - `went_back`: its database was promoted, restored or cloned, and needs a resync.
   * - `slot_lost`: it has lost the slot of a peer.
   * - `changes_missed`: a peer has missed its changes for another reason.
   * - `sync_requested`: somebody has asked for a resync into it.
   */
  readonly cause:
    'unconfirmed' | 'promoted' | 'went_back' | 'slot_lost' | 'changes_missed' | 'sync_requested';
}

export function findIncidents({ nodes, edges }: Pick<Evidence, 'nodes' | 'edges'>): Incident[] {
  const members = nodes.filter(({ facts }) => facts?.joining !== true && facts?.leaving !== true);
  const ofEdges = members.flatMap((to) =>
    members.flatMap((from) => ofEdge(from, to, edges).map((incident) => ({ incident, ends: [from, to] }))),
  );
  const wentBack = new Set(
    ofEdges.flatMap(({ incident }) => (incident.cause === 'went_back' ? incident.node : [])),
  );
  const ofNodes = members.flatMap(({ name: node, facts, details }): Incident[] => {
    if (wentBack.has(node)) return [{ node, cause: 'went_back' }];
    if (facts?.identity != null) return [{ node, cause: 'unconfirmed' }];
    return details?.isRenumbered === true ? [{ node, cause: 'promoted' }] : [];
  });
  // A peer may find a slot missing before it learns of the failover.
  const isExplained = ({ name }: ExaminedNode): boolean => ofNodes.some(({ node }) => node === name);
  return [...ofNodes, ...ofEdges.flatMap(({ incident, ends }) => (ends.some(isExplained) ? [] : incident))];
}

function ofEdge(from: ExaminedNode, to: ExaminedNode, edges: readonly Edge[]): Incident[] {
  if (!edges.some((edge) => edge.from === from.name && edge.to === to.name)) return [];
  const resyncs = (to.details?.resyncs ?? []).filter(({ origin }) => origin === from.number);
  const source = to.facts?.sources.find(({ origin }) => origin === from.number);
  const isLost = source === undefined ? hasLostSlotOfAbsent(from, to) : slotIsGone(from, source);
  return [
    ...resyncs.map((resync) => ofResync(resync, from.name, to.name)),
    ...(isLost ? [{ node: from.name, cause: 'slot_lost' } as const] : []),
  ];
}

/** The texts come from the callers of `beginResync`. */
function ofResync({ reason, wentBack }: ResyncFacts, from: string, to: string): Incident {
  if (wentBack) return { node: to, cause: 'went_back' };
  if (reason.includes('has a new number')) return { node: from, cause: 'went_back' };
  if (reason.includes('sync was requested')) return { node: to, cause: 'sync_requested' };
  return { node: from, cause: /\bslot pgquorum_/.test(reason) ? 'slot_lost' : 'changes_missed' };
}

/**
 * Whether `from` has lost the slot of a peer that cannot be reached. That peer cannot say whether it had a slot. It is
 * assumed to have had one if the edge in the other direction is complete.
 */
export const hasLostSlotOfAbsent = ({ facts, details }: ExaminedNode, to: ExaminedNode): boolean =>
  to.facts === null &&
  facts?.identity === null &&
  details?.slotsFor?.includes(to.name) === false &&
  facts.sources.some(({ origin, log, state }) => origin === to.number && log === 'wal' && state === 'ready');

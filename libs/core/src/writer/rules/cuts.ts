/**
 * The life of a cut after its failover. Pure.
 *
 * A cut is `awaited` until the failed writer has returned and has named the end of its late commits, and the successor
 * has read its log up to there. It is then `read`, and `dismissed` as soon as the successor has no record of it. It is
 * `closed` when the present writer has read that log too. Until then, the timestamps of the SQL port stay above its
 * ceiling.
 */
import { fullNodeNamed, type Topology } from '../../topology/index.ts';
import type { Cut, PositionReport, WriterSetting } from './terms.ts';

/** Closed cuts are kept for a while, so that health does not blame the application for their conflicts. */
const closedMax = 8;

export const withCuts = (setting: WriterSetting, added: readonly Cut[]): WriterSetting => {
  const dropped = setting.cuts.filter(({ state }) => state === 'closed').slice(0, -closedMax);
  return { ...setting, cuts: [...setting.cuts.filter((cut) => !dropped.includes(cut)), ...added] };
};

/** The lowest timestamp that the SQL port may write, in ms since 1970. */
export const floorOf = ({ cuts }: WriterSetting): number =>
  Math.max(0, ...cuts.flatMap(({ state, ceilingMs }) => (state === 'closed' ? [] : ceilingMs)));

/**
 * The node that takes the next step of the cut, with a report of itself. That of the failed writer must be fenced. Only
 * the present writer can tell that it no longer needs the ceiling.
 */
export function reviewerOf(
  { state, end, node, successor, isUnknown }: Cut,
  { last }: WriterSetting,
): string | undefined {
  if (state === 'awaited') return end === null ? node : successor;
  if (state === 'read') return isUnknown ? undefined : successor;
  return state === 'dismissed' ? last?.node : undefined;
}

/**
 * Returns the same object if nothing changes. `report` is set on the reviewer, unless the cut is read and that node has
 * records of it.
 */
export function reviewed(cut: Cut, topology: Topology, report: PositionReport | undefined): Cut {
  const isLogGone = fullNodeNamed(topology, cut.node)?.number !== cut.number;
  const isRecordGone = fullNodeNamed(topology, cut.successor) === undefined;
  if (cut.state === 'awaited' && (isLogGone || isRecordGone))
    return { ...cut, state: 'read', isUnknown: true };
  if (cut.state === 'read' && !cut.isUnknown && (isRecordGone || report !== undefined))
    return { ...cut, state: 'dismissed' };
  if (report === undefined) return cut;
  const origin = report.origins[cut.node];
  const hasRead = (origin?.position ?? 0) >= (cut.end ?? 0);
  if (cut.state === 'dismissed') return isLogGone || hasRead ? { ...cut, state: 'closed' } : cut;
  if (origin === undefined) return cut;
  if (cut.end === null) return report.fence === 'clear' ? { ...cut, end: origin.position } : cut;
  if (origin.synced !== cut.synced || origin.hasMissed) return { ...cut, state: 'read', isUnknown: true };
  return hasRead ? { ...cut, state: 'read' } : cut;
}

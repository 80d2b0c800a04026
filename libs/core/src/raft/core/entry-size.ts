/**
 * How large entries are when they are encoded (Protocol Buffers; fields that are not set take no space). All byte
 * limits use these sizes, so that the same limits apply to messages and to the log. Pure.
 */
import type { Entry, Proposal } from './message.ts';
import type { MembershipChange } from './membership.ts';

/** The size of a number as a varint, which has seven bits in each byte. */
const ofNumber = (value: number): number => (value < 128 ? 1 : 1 + ofNumber(Math.floor(value / 128)));
const ofField = (bytes: number): number => (bytes === 0 ? 0 : 1 + ofNumber(bytes) + bytes);
const ofKind = 2;

function ofChange({ steps, way, context }: MembershipChange): number {
  const ofStep = (node: number): number => ofKind + 1 + ofNumber(node);
  if (way === 'single') return ofStep(steps[0]!.node) + ofField(context.length);
  if (steps.length === 0 && way === 'auto') return ofField(context.length);
  return steps.reduce((sum, { node }) => sum + ofField(ofStep(node)), ofKind + ofField(context.length));
}

/** The bytes of what was proposed. 0 for an entry without data, and for the end of a joint membership. */
export function payloadBytes(proposal: Proposal): number {
  switch (proposal.kind) {
    case 'data':
      return proposal.data.length;
    case 'membership':
      return ofChange(proposal.change);
    case 'refused':
      return proposal.context.length;
  }
}

export const entryBytes = (entry: Entry): number =>
  (entry.kind === 'data' ? 0 : ofKind) +
  (1 + ofNumber(entry.term)) +
  (1 + ofNumber(entry.index)) +
  ofField(payloadBytes(entry));

export const sumOf = <T>(items: readonly T[], sizeOf: (item: T) => number): number =>
  items.reduce((sum, item) => sum + sizeOf(item), 0);

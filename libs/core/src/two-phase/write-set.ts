/**
 * The write set of a transaction: the whole state of each written key, with the version that it got in the prepared
 * transaction. A redo of a part merges these states like replicated changes. So a redo may be repeated, and never
 * replaces a later write.
 */
import { changeCodec, PROTOBUF } from '../changelog/encoding/codec.ts';
import type { WriteChange } from '../model/changes/change.ts';
import type { TransactionPart } from '../topology/index.ts';

export function encodeState(state: WriteChange, node: string): string {
  const commit = { origin: state.version.dot.origin, commitLsn: 0n, commitTimeMs: 0 };
  return changeCodec().encode(state, commit, node).value.toString('base64');
}

export const statesOf = ({ states }: Pick<TransactionPart, 'states'>): WriteChange[] =>
  states.map((text) => changeCodec().decode(Buffer.from(text, 'base64'), PROTOBUF).change as WriteChange);

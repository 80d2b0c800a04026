/**
 * Hand-written conversions of the messages about vectors. In a decoded message, names are camelCase, 64-bit integers
 * are strings, and absent fields are missing.
 */
import { showEmbedding, showVersion, type FenceMessage } from '#api/own-messages.ts';
import type { Receipt, Sibling, StoredVector } from '#core/quorum/index.ts';
import { type PgquorumError } from '#core/platform/errors/error.ts';
import { writeJson } from '#core/platform/requests/json-text.ts';
import { problemOf } from '../http/problem.ts';

export interface WriteOptionsMessage {
  readonly consistency?: string;
  readonly copies?: number;
  readonly zones?: number;
  readonly coordinator?: string;
  readonly idempotencyKey?: string;
  readonly idempotencyRetry?: boolean;
  readonly onTimeout?: string;
  readonly lease?: FenceMessage | null;
}

export const showItemError = (error: PgquorumError): object => {
  const { code, detail, hint } = problemOf(error);
  return { code, detail, hint };
};

/**
 * Converts a receipt, which describes a write that is committed, but on too few replicas. `acks` is missing for callers
 * who may not see nodes.
 */
export const showReceipt = ({ id, acks = [], required, retrySafe, version }: ShownReceipt): object => ({
  id,
  acks,
  required,
  retrySafe,
  version: showVersion(version),
});
type ShownReceipt = Omit<Receipt, 'acks' | 'stands'> & Partial<Pick<Receipt, 'acks'>>;

export const receiptOf = ({ extra }: PgquorumError): Receipt | undefined =>
  extra['receipt'] as Receipt | undefined;

export const showStored = (found: StoredVector): object => ({
  id: found.id,
  ...(found.embedding === null ? {} : { embedding: showEmbedding(found.embedding.parse()) }),
  metadataJson: writeJson(found.metadata),
  version: showVersion(found.version),
  ...(found.crdt === undefined ? {} : { crdtJson: JSON.stringify(found.crdt) }),
  ...(found.columns === undefined ? {} : { columnsJson: found.columns.text }),
  node: found.node,
  ...(found.siblings === undefined ? {} : { siblings: found.siblings.map(showSibling) }),
});

const showSibling = (sibling: Sibling): object => ({
  conflictId: sibling.conflictId,
  ...(sibling.embedding === null ? {} : { embedding: showEmbedding(sibling.embedding.parse()) }),
  metadataJson: sibling.metadata?.text ?? '',
  version: showVersion(sibling.version),
  deleted: sibling.deleted === true,
});

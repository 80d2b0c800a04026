/**
 * Converts errors to gRPC statuses. The details contain the error code as a google.rpc.ErrorInfo, and the receipts of
 * writes that are committed on too few replicas.
 */
import { Metadata, status as grpcStatus, type ServiceError } from '@grpc/grpc-js';
import protobuf from 'protobufjs';
import { errorCodes } from '#core/platform/errors/codes.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import type { Receipt } from '#core/quorum/index.ts';
import { retryAfterMsOf } from '../access/limits.ts';
import { messageType } from './message-types.ts';
import { receiptOf, showReceipt } from './messages.ts';

/** The few messages of google.rpc and google.protobuf that are needed here. */
const { root } = protobuf.parse(
  `syntax = "proto3";
  message Any { string type_url = 1; bytes value = 2; }
  message Status { int32 code = 1; string message = 2; repeated Any details = 3; }
  message Duration { int64 seconds = 1; int32 nanos = 2; }
  message RetryInfo { Duration retry_delay = 1; }
  message ErrorInfo { string reason = 1; string domain = 2; map<string, string> metadata = 3; }`,
  { keepCase: true },
);
const statusType = root.lookupType('Status');
const errorInfoType = root.lookupType('ErrorInfo');
const retryInfoType = root.lookupType('RetryInfo');

export const errorDomain = 'pgquorum';

/** The details are sent in a header, and clients accept at most 8 KiB of headers in total. */
const receiptBytesMax = 4096;
const receiptType = 'type.googleapis.com/pgquorum.v1.Receipt';

const retryInfo = (delayMs: number) => ({
  type_url: 'type.googleapis.com/google.rpc.RetryInfo',
  value: retryInfoType
    .encode({
      retry_delay: { seconds: Math.floor(delayMs / 1000), nanos: (Math.ceil(delayMs) % 1000) * 1_000_000 },
    })
    .finish(),
});

export function toServiceError(error: PgquorumError, requestId: string): ServiceError {
  const { grpc, hint, title } = errorCodes[error.code];
  const code = grpcStatus[grpc];
  const retryAfterMs = retryAfterMsOf(error);
  const message = `${title}: ${error.detail}`;
  const info = errorInfoType
    .encode({
      reason: error.code,
      domain: errorDomain,
      metadata: { hint, requestId, ...holderOf(error), ...transactionOf(error) },
    })
    .finish();
  const details = statusType
    .encode({
      code,
      message,
      details: [
        { type_url: 'type.googleapis.com/google.rpc.ErrorInfo', value: info },
        ...(retryAfterMs === null ? [] : [retryInfo(retryAfterMs)]),
        ...receiptsOf(error),
      ],
    })
    .finish();
  const metadata = new Metadata();
  metadata.set('grpc-status-details-bin', Buffer.from(details));
  metadata.set('x-request-id', requestId);
  return Object.assign(new Error(message), { code, details: message, metadata });
}

/** Errors about a lease name its present holder. */
const holderOf = ({ extra: { holder, epoch } }: PgquorumError): object =>
  typeof holder === 'string' && typeof epoch === 'string' ? { holder, epoch } : {};

const transactionFields = ['reason', 'operation', 'transaction', 'committed'];

/** Extracts the fields of a transaction's error that the caller needs to decide what to retry. */
const transactionOf = ({ extra }: PgquorumError): object =>
  Object.fromEntries(
    transactionFields
      .filter((name) => ['string', 'number', 'boolean'].includes(typeof extra[name]))
      .map((name) => [name, String(extra[name]).slice(0, 200)]),
  );

/** Encodes the receipts of a failed write, as many as fit into `receiptBytesMax`. */
function receiptsOf(error: PgquorumError): object[] {
  const type = messageType('Receipt');
  const ownReceipt = receiptOf(error);
  const all = (error.extra['receipts'] ??
    (ownReceipt === undefined ? [] : [ownReceipt])) as readonly Receipt[];
  const details: object[] = [];
  let bytes = 0;
  for (const receipt of all) {
    const value = type.encode(type.fromObject(showReceipt(receipt))).finish();
    bytes += value.length + receiptType.length;
    if (bytes > receiptBytesMax) break;
    details.push({ type_url: receiptType, value });
  }
  return details;
}

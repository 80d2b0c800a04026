/**
 * Ids of gateway requests. They are uuids, and the version of the uuid says how long the request must be remembered.
 * Pure.
 */

/** The UUID version for requests with an idempotency key. The ids of all other requests are random (version 4). */
const keyedVersion = '8';

/** Makes an id for a request with an idempotency key from at least 16 bytes. */
export function keyedRequestId(bytes: Uint8Array): string {
  const hex = Buffer.from(bytes.subarray(0, 16)).toString('hex');
  const third = `${keyedVersion}${hex.slice(13, 16)}`;
  return [hex.slice(0, 8), hex.slice(8, 12), third, hex.slice(16, 20), hex.slice(20)].join('-');
}

/** Whether the request has an idempotency key, so that a client may repeat it long after it was done. */
export const isKeyedRequest = (id: string): boolean => id[14] === keyedVersion;

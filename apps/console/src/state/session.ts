/**
 * The client, the API key that it sends, and the rights of that key. The key is kept in this tab's `sessionStorage`.
 * There is no cookie, so the browser never adds the key to a request of another page.
 */
import type { routes } from '#client/calls.ts';
import { PgquorumClient, type Access, type CallOptions } from '#client/index.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { Store } from './store.ts';

export type OperationId = keyof typeof routes;

export type Session =
  | { readonly kind: 'unknown' }
  | { readonly kind: 'signed-out'; readonly wasRefused: boolean }
  | { readonly kind: 'signed-in'; readonly access: Access };

export const session = new Store<Session>({ kind: 'unknown' });

const keyItem = 'pgquorum.key';
/**
 * The gateway's address, derived from the URL of this page. It has a path if a proxy serves the gateway under a path
 * prefix.
 */
export const gatewayUrl = new URL('.', location.href).href.replace(/\/$/, '');

export const hasKey = (): boolean => sessionStorage.getItem(keyItem) !== null;

/** `fetch` with the API key. It ends the session if the gateway no longer accepts the key. */
export async function fetchWithKey(input: RequestInfo | URL, init: RequestInit = {}): Promise<Response> {
  const key = sessionStorage.getItem(keyItem);
  const headers = new Headers(init.headers);
  if (key !== null) headers.set('authorization', `Bearer ${key}`);
  const response = await fetch(input, { ...init, headers });
  if (response.status === 401 && key === sessionStorage.getItem(keyItem))
    signOut({ wasRefused: key !== null });
  return response;
}

export const client = new PgquorumClient({ url: gatewayUrl, fetch: fetchWithKey, parseJson: parseLossless });

/** Asks the gateway who the caller is. */
export async function resumeSession(options: CallOptions): Promise<void> {
  const access = await client.access.get(options);
  if (access.principal === null) signOut({ wasRefused: sessionStorage.getItem(keyItem) !== null });
  else session.set({ kind: 'signed-in', access });
}

/** Returns false if the gateway does not accept the API key. */
export async function signIn(apiKey: string): Promise<boolean> {
  // A valid key has only printable ASCII characters. Others could not be sent in a header.
  if (!/^[!-~]+$/.test(apiKey)) return false;
  const access = await new PgquorumClient({ url: gatewayUrl, apiKey, retries: 0 }).access.get();
  if (access.principal === null) return false;
  sessionStorage.setItem(keyItem, apiKey);
  session.set({ kind: 'signed-in', access });
  return true;
}

export function signOut({ wasRefused = false } = {}): void {
  sessionStorage.removeItem(keyItem);
  session.set({ kind: 'signed-out', wasRefused });
}

const access = (): Access | undefined =>
  session.value.kind === 'signed-in' ? session.value.access : undefined;

/**
 * Whether the API key allows the operation on `collection` or, if no collection is given, on the whole cluster. A view
 * offers and requests only what is allowed. The result does not change while a view is mounted.
 */
export function may(operation: OperationId, collection?: string): boolean {
  if (collection === undefined) return access()?.operations.includes(operation) ?? false;
  const covers = (pattern: string): boolean =>
    pattern.endsWith('*') ? collection.startsWith(pattern.slice(0, -1)) : pattern === collection;
  return (
    access()?.collections.some((grant) => covers(grant.pattern) && grant.operations.includes(operation)) ??
    false
  );
}

/** Whether the operation is allowed on at least one collection. */
export const maySomewhere = (operation: OperationId): boolean =>
  access()?.collections.some(({ operations }) => operations.includes(operation)) ?? false;

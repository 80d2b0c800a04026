/**
 * The address of each node is stored in the topology, so that a process finds all nodes from any one of them. Its
 * password is sealed (encrypted), so that nobody can learn it from the tables or from a dump of them.
 *
 * Any node password from the settings of the processes can decrypt it, so no other secret is needed. If the listed
 * addresses have no passwords, there is nothing to seal with, and the address is stored as it is (seal-address.ts).
 * Pure.
 */
import { createDecipheriv, scryptSync } from 'node:crypto';
import { editNodeUrl, parseNodeUrl } from '../../platform/config/node-url.ts';

export type Place = { readonly url: string };

export const cipher = 'aes-256-gcm';
export const sealedPrefix = 'sealed-';
export const nonceBytes = 12;
const tagBytes = 16;

/** A cache of derived encryption keys. scrypt is slow by design, because passwords of databases can be weak. */
const keys = new Map<string, Buffer>();
const keysMax = 200;

export function keyOf(password: string, salt: Buffer): Buffer {
  const name = `${salt.toString('hex')} ${password}`;
  const found = keys.get(name);
  if (found !== undefined) return found;
  const key = scryptSync(password, salt, 32);
  if (keys.size >= keysMax) keys.clear();
  keys.set(name, key);
  return key;
}

/** A password in the query string takes precedence over the one before the host, as in the driver. */
export function passwordOf({ url }: Place): string {
  const parsed = parseNodeUrl(url);
  if (parsed === null) return ''; // connecting to it will report the problem
  return parsed.searchParams.get('password') ?? decoded(parsed.password);
}

function decoded(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // a single percent sign stands for itself
  }
}

export const passwordsOf = (nodes: readonly Place[]): string[] =>
  [...new Set(nodes.map(passwordOf))].filter((password) => password !== '');

export function withPassword(url: string, password: string): string {
  return editNodeUrl(url, (parsed) => {
    if (parsed.searchParams.has('password')) parsed.searchParams.set('password', password);
    else parsed.password = encodeURIComponent(password);
  });
}

/**
 * Returns the address to connect to. If the passwords were changed in the meantime, no password of `nodes` opens the
 * seal. Then the address is returned unchanged, Postgres refuses the password, and the node must be listed in the
 * settings.
 */
export function openAddress(url: string, nodes: readonly Place[]): string {
  const sealed = passwordOf({ url });
  if (!sealed.startsWith(sealedPrefix)) return url;
  const [salt, ...texts] = sealed
    .slice(sealedPrefix.length)
    .split('.')
    .map((part) => Buffer.from(part, 'base64url'));
  for (const opener of passwordsOf(nodes))
    for (const text of texts) {
      const password = opened(text, keyOf(opener, salt!));
      if (password !== null) return withPassword(url, password);
    }
  return url;
}

function opened(text: Buffer, key: Buffer): string | null {
  const opening = createDecipheriv(cipher, key, text.subarray(0, nonceBytes), { authTagLength: tagBytes });
  opening.setAuthTag(text.subarray(nonceBytes, nonceBytes + tagBytes));
  const content = opening.update(text.subarray(nonceBytes + tagBytes));
  try {
    return Buffer.concat([content, opening.final()]).toString('utf8');
  } catch {
    return null; // this one was sealed with another password
  }
}

/**
 * Seals (encrypts) the password in an address before the address is stored. topology/sealed-address.ts explains why,
 * and decrypts the password.
 */
import { createCipheriv, randomBytes } from 'node:crypto';
import {
  cipher,
  keyOf,
  sealedPrefix,
  nonceBytes,
  passwordOf,
  passwordsOf,
  withPassword,
  type Place,
} from '../topology/sealed-address.ts';

/** All seals of this process share one salt, because each salt costs a slow key derivation for each password. */
const salt = randomBytes(16);

/** Returns the address as it may be stored. `nodes` are all nodes, with the addresses that this process uses. */
export function sealAddress(url: string, nodes: readonly Place[]): string {
  const password = passwordOf({ url });
  const openers = passwordsOf(nodes);
  if (password === '' || password.startsWith(sealedPrefix) || openers.length === 0) return url;

  const sealed = openers.map((opener) => {
    const nonce = randomBytes(nonceBytes);
    const sealing = createCipheriv(cipher, keyOf(opener, salt), nonce);
    const text = Buffer.concat([sealing.update(password, 'utf8'), sealing.final()]);
    return Buffer.concat([nonce, sealing.getAuthTag(), text]).toString('base64url');
  });
  return withPassword(url, `${sealedPrefix}${[salt.toString('base64url'), ...sealed].join('.')}`);
}

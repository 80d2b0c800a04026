/**
 * The address of each node is stored in the topology, so that a process finds all nodes from any one of them. Its
 * password is never stored. A process gets it from its settings, a file or a command (postgres/passwords.ts).
 *
 * Nodes often share a password. So an address with a placeholder gets the password of a listed node with the same role.
 * Only somebody who knows that password can add such an address, so nobody can have it sent to a server to learn it.
 * Pure.
 */
import { parametersOf } from '../platform/config/node-url.ts';
import { passwordOf, roleOf, withoutParameter, withPassword } from '../platform/config/url-password.ts';

type Place = { readonly url: string };

const placeholder = '***';

const sharedPassword = (url: string, nodes: readonly Place[]): string =>
  nodes
    .filter((node) => roleOf(node.url) === roleOf(url))
    .map((node) => passwordOf(node.url))
    .find((password) => password !== '') ?? '';

/** `isKnown`: the password of `url` is one that this process uses for a node. */
export const storedAddress = (url: string, isKnown: boolean): string =>
  withPassword(withoutParameter(url, 'sslpassword'), isKnown && passwordOf(url) !== '' ? placeholder : '');

/** Returns the address to connect to. `nodes` have the addresses that this process uses. */
export function openAddress(url: string, nodes: readonly Place[]): string {
  const opened = passwordOf(url) === placeholder ? withPassword(url, sharedPassword(url, nodes)) : url;
  const key = parametersOf(url).get('sslkey');
  const withSameKey = nodes.find((node) => key !== undefined && parametersOf(node.url).get('sslkey') === key);
  const passphrase = parametersOf(withSameKey?.url ?? '').get('sslpassword');
  return passphrase === undefined ? opened : `${opened}&sslpassword=${encodeURIComponent(passphrase)}`;
}

export const isSameAddress = (url: string, other: string): boolean =>
  storedAddress(url, false) === storedAddress(other, false);

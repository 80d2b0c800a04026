/** Formats an inet value as a cast to text does in Postgres: always with the length of the mask. Pure. */
import { isIP, SocketAddress } from 'node:net';

/** Node and Postgres shorten an IPv6 address by the same rule. */
const shortest = (address: string): string =>
  isIP(address) === 4 ? address : new SocketAddress({ address, family: 'ipv6' }).address;

/** The binary format has the family, the length of the mask, a flag, the number of bytes, and the address. */
export function inetText(value: Buffer): string {
  const bytes = value.subarray(4);
  const address = bytes.length === 4 ? bytes.join('.') : bytes.toString('hex').match(/.{4}/g)!.join(':');
  return `${shortest(address)}/${value[1]}`;
}

export function isInetText(text: string): boolean {
  const [, address = '', mask] = /^([\d.:a-f]+)\/(0|[1-9]\d*)$/.exec(text) ?? [];
  const version = isIP(address);
  return version !== 0 && shortest(address) === address && Number(mask) <= (version === 4 ? 32 : 128);
}

/** Asks DNS for the addresses of databases (PGQUORUM_DISCOVERY). Only discover.pg.ts calls this. */
import dns from 'node:dns';
import { isIPv6 } from 'node:net';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { DnsRecord } from './named-nodes.ts';

const patience = { timeout: 1500, tries: 2 };
const defaultPort = 5432;

const codeOf = (cause: unknown): string => (cause as { code?: string }).code ?? String(cause);

/** Returns the records of a DNS query, which may be none. Throws `discovery_failed` if DNS does not answer. */
async function answerTo<T>(name: string, query: Promise<T[]>): Promise<T[]> {
  try {
    return await query;
  } catch (cause) {
    if (codeOf(cause) === 'ENOTFOUND' || codeOf(cause) === 'ENODATA') return [];
    throw new PgquorumError(
      'discovery_failed',
      `the DNS server gives no answer for ${name} (${codeOf(cause)}): check the server, or use PGQUORUM_NODES`,
      { cause },
    );
  }
}

/** Returns the records sorted by host and port. Throws `discovery_failed` if there is none. */
export async function findRecords(discovery: string): Promise<DnsRecord[]> {
  const { protocol, hostname: name, port: namedPort } = new URL(discovery);
  const recordOf = (host: string, port: number): DnsRecord => {
    const url = new URL(discovery.replace(/^[^:]+/, 'postgres'));
    url.host = `${isIPv6(host) ? `[${host}]` : host}:${port}`;
    return { host, port, url: url.href };
  };
  const findServices = async (): Promise<DnsRecord[]> => {
    const targets = await answerTo(name, new dns.promises.Resolver(patience).resolveSrv(name));
    // The target "." says that there is no such service.
    return targets
      .filter((target) => /[^.]/.test(target.name))
      .map((target) => recordOf(target.name.toLowerCase(), target.port));
  };
  const findAddresses = async (): Promise<DnsRecord[]> => {
    // Unlike a Resolver, `lookup` knows the hosts file and the search domains.
    const addresses = await answerTo(name, dns.promises.lookup(name, { all: true, hints: dns.ADDRCONFIG }));
    return addresses.map(({ address }) => recordOf(address, Number(namedPort || defaultPort)));
  };
  const isService = protocol === 'postgres+srv:';
  const records = isService ? await findServices() : await findAddresses();
  if (records.length === 0)
    throw new PgquorumError(
      'discovery_failed',
      `DNS has no ${isService ? 'SRV' : 'A or AAAA'} records for ${name}: add them, or correct PGQUORUM_DISCOVERY`,
    );
  return records.toSorted((a, b) => a.host.localeCompare(b.host, 'en') || a.port - b.port);
}

/** Asks DNS for the addresses of databases (PGQUORUM_DISCOVERY). Only discover.pg.ts calls this. */
import { ADDRCONFIG } from 'node:dns';
import { lookup, Resolver } from 'node:dns/promises';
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
      `the DNS server gives no answer for ${name} (${codeOf(cause)}): check the server, or set PGQUORUM_DNS_SERVERS`,
      { cause },
    );
  }
}

/** Returns the records sorted by host and port. Throws `discovery_failed` if there is none. */
export async function findRecords(
  discovery: string,
  servers: readonly string[] | undefined,
): Promise<DnsRecord[]> {
  const { protocol, hostname: name, port } = new URL(discovery);
  const resolver = new Resolver(patience);
  try {
    if (servers !== undefined) resolver.setServers(servers);
  } catch (cause) {
    throw new PgquorumError(
      'settings_invalid',
      'PGQUORUM_DNS_SERVERS: each server must be an IP address, with or without a port',
      { cause },
    );
  }
  const addressesOf = async (host: string): Promise<string[]> => {
    // Only the resolver of the system knows the hosts file and the search domains.
    if (servers === undefined)
      return (await answerTo(host, lookup(host, { all: true, hints: ADDRCONFIG }))).map((one) => one.address);
    const both = [resolver.resolve4(host), resolver.resolve6(host)].map((one) => answerTo(host, one));
    return (await Promise.all(both)).flatMap((addresses) => addresses.toSorted());
  };
  const recordOf = (host: string, at: number, address = host): DnsRecord => {
    const url = new URL(discovery.replace(/^[^:]+/, 'postgres'));
    url.host = `${isIPv6(address) ? `[${address}]` : address}:${at}`;
    return { host, port: at, url: url.href };
  };
  const services = async (): Promise<DnsRecord[]> => {
    // The target "." says that there is no such service.
    const targets = (await answerTo(name, resolver.resolveSrv(name))).filter((one) => /[^.]/.test(one.name));
    // If DNS servers are set, resolve the targets here. Connections use the resolver of the system, which may not know
    // the names of another DNS server.
    return Promise.all(
      targets.map(async (one) =>
        recordOf(one.name.toLowerCase(), one.port, servers && (await addressesOf(one.name))[0]),
      ),
    );
  };
  const isService = protocol === 'postgres+srv:';
  const records = isService
    ? await services()
    : (await addressesOf(name)).map((address) => recordOf(address, Number(port || defaultPort)));
  if (records.length === 0)
    throw new PgquorumError(
      'discovery_failed',
      `DNS has no ${isService ? 'SRV' : 'A or AAAA'} records for ${name}: add them, or correct PGQUORUM_DISCOVERY`,
    );
  return records.toSorted((a, b) => a.host.localeCompare(b.host, 'en') || a.port - b.port);
}

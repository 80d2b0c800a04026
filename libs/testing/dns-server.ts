/** A DNS server on loopback for tests. It answers over UDP with the records that the test gives it (RFC 1035). */
import { createSocket } from 'node:dgram';
import dns from 'node:dns';
import { once } from 'node:events';
import { isIP } from 'node:net';

export type TestRecord = { readonly name: string } & (
  | { readonly type: 'A'; readonly address: string }
  /** All eight groups of the address must be written. */
  | { readonly type: 'AAAA'; readonly address: string }
  | { readonly type: 'SRV'; readonly target: string; readonly port: number }
);

export interface DnsServer extends Disposable {
  /** The address of this server, as `ip:port`. */
  readonly address: string;
  /** The records that the server returns. If this is null, the server does not answer at all. */
  records: readonly TestRecord[] | null;
}

const types = { A: 1, AAAA: 28, SRV: 33 };
const headerBytes = 12;
const flags = { answer: 0x8580, noSuchName: 0x8583 };
/** A compression pointer to the name in the question section of the DNS message. */
const sameName = 0xc000 + headerBytes;

const words = (...values: number[]): Buffer =>
  Buffer.from(values.flatMap((word) => [word >> 8, word & 0xff]));
const nameBytes = (name: string): Buffer =>
  Buffer.from([...name.split('.'), ''].flatMap((label) => [label.length, ...Buffer.from(label)]));

function dataOf(record: TestRecord): Buffer {
  if (record.type === 'SRV') return Buffer.concat([words(0, 0, record.port), nameBytes(record.target)]);
  if (record.type === 'A') return Buffer.from(record.address.split('.').map(Number));
  return words(...record.address.split(':').map((group) => parseInt(group, 16)));
}

function answerTo(message: Buffer, records: readonly TestRecord[]): Buffer {
  const nameEnd = message.indexOf(0, headerBytes) + 1;
  const asked = message.subarray(headerBytes, nameEnd).toString('latin1').toLowerCase();
  const type = message.readUInt16BE(nameEnd);
  const named = records.filter(({ name }) => nameBytes(name).toString('latin1') === asked);
  const answers = named.filter((record) => types[record.type] === type).map(dataOf);
  return Buffer.concat([
    words(
      message.readUInt16BE(0),
      named.length > 0 ? flags.answer : flags.noSuchName,
      1,
      answers.length,
      0,
      0,
    ),
    message.subarray(headerBytes, nameEnd + 4),
    ...answers.flatMap((data) => [words(sameName, type, 1, 0, 0, data.length), data]),
  ]);
}

export async function startDnsServer(): Promise<DnsServer> {
  const socket = createSocket('udp4').bind(0, '127.0.0.1');
  await once(socket, 'listening');
  const server: DnsServer = {
    address: `127.0.0.1:${socket.address().port}`,
    records: [],
    [Symbol.dispose]: () => void socket.close(),
  };
  socket.on('message', (message, { port, address }) => {
    if (server.records !== null) socket.send(answerTo(message, server.records), port, address);
  });
  return server;
}

/**
 * Makes Node.js in this process ask the server for names that end in `.test`, as if it were in /etc/resolv.conf, which
 * a test cannot change.
 */
export function useAsSystemDns(server: string): Disposable {
  const { lookup } = dns;
  const { lookup: promisedLookup, Resolver } = dns.promises;
  class TestResolver extends Resolver {
    constructor(options?: dns.ResolverOptions) {
      super(options);
      this.setServers([server]);
    }
  }
  const findAddresses = async (host: string): Promise<dns.LookupAddress[]> => {
    const resolver = new TestResolver();
    const answers = await Promise.all([resolver.resolve4(host), resolver.resolve6(host).catch(() => [])]);
    return answers.flat().map((address) => ({ address, family: isIP(address) }));
  };
  Object.assign(dns.promises, {
    Resolver: TestResolver,
    lookup: (host: string, options: dns.LookupAllOptions) =>
      host.endsWith('.test') ? findAddresses(host) : promisedLookup(host, options),
  });
  Object.assign(dns, {
    lookup(host: string, options: dns.LookupOptions, done: (error: unknown) => void): void {
      if (!host.endsWith('.test')) return lookup(host, options, done);
      findAddresses(host).then(([first]) => lookup(first!.address, options, done), done);
    },
  });
  return {
    [Symbol.dispose]: () => {
      Object.assign(dns, { lookup });
      Object.assign(dns.promises, { lookup: promisedLookup, Resolver });
    },
  };
}

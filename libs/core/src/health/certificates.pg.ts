/** Collects the certificates that this process uses, so that health can say when they expire. */
import { X509Certificate } from 'node:crypto';
import { TLSSocket, type DetailedPeerCertificate } from 'node:tls';
import type pg from 'pg';
import type { Secrets } from '../platform/secrets/secrets.ts';
import { socketOf } from '../postgres/driver/fields.pg.ts';
import type { Certificate } from './problems/certificate-problems.ts';

const factsOf = ({ serialNumber, validFrom, validTo }: X509Certificate) => ({
  serial: serialNumber,
  fromMs: Date.parse(validFrom),
  untilMs: Date.parse(validTo),
});

/**
 * A file of authorities often keeps old ones. So an authority does not count if the file has a later one with the same
 * name, or if it has expired and others have not.
 */
export const certificatesInFiles = ({ certificates: files }: Secrets, nowMs: number): Certificate[] =>
  files.flatMap(({ setting: use, certificates }) => {
    const latest = [...Map.groupBy(certificates, ({ subject }) => subject).values()].map(
      (same) => same.map((one) => ({ use, ...factsOf(one) })).toSorted((a, b) => b.untilMs - a.untilMs)[0]!,
    );
    const valid = latest.filter(({ untilMs }) => untilMs > nowMs);
    return use.endsWith('_CA_FILE') && valid.length > 0 ? valid : latest;
  });

/**
 * The client's own certificate, and the chain from the server's certificate to the trusted authority. If the chain is
 * not verified, it is left out: its expiry does no harm.
 */
export function certificatesOfConnection(client: pg.ClientBase, node: string): Certificate[] {
  const socket = socketOf(client);
  if (!(socket instanceof TLSSocket)) return [];
  const chain = new Set<DetailedPeerCertificate>();
  let link = socket.authorized ? socket.getPeerCertificate(true) : undefined;
  for (; link?.raw !== undefined && !chain.has(link); link = link.issuerCertificate) chain.add(link);
  const own = socket.getX509Certificate();
  return [
    ...[...chain].map(({ raw }, at) => ({
      use: at > 0 && at === chain.size - 1 ? 'sslrootcert' : 'server',
      node,
      ...factsOf(new X509Certificate(raw)),
    })),
    ...(own === undefined ? [] : [{ use: 'sslcert', node, ...factsOf(own) }]),
  ];
}

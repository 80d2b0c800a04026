/** Finds the certificates that expire soon. Each process knows only those that it uses. Pure. */
import { otherwise } from './causes.ts';
import type { Finding } from './problem.ts';

export interface Certificate {
  /** The setting that names its file. For a connection to a node: `server`, `sslrootcert` or `sslcert`. */
  readonly use: string;
  readonly node?: string;
  /** Tells the certificates of a file apart. The subject is not shown, because it may be the address of a node. */
  readonly serial: string;
  readonly fromMs: number;
  readonly untilMs: number;
}

export interface CertificateExpiry extends Certificate {
  readonly isSoon: boolean;
}

const soonMaxMs = 30 * 86_400_000;
/**
 * A certificate expires soon in this part of its life. That is after automatic renewals should have replaced it:
 * CloudNativePG, the latest of them, renews 7 days before the end of 90.
 */
const soonPart = 1 / 15;

/** For each use: the certificate that needs attention first. */
export function expiriesOf(certificates: readonly Certificate[], nowMs: number): CertificateExpiry[] {
  const all = certificates.map((certificate) => {
    const { fromMs, untilMs } = certificate;
    return { ...certificate, isSoon: untilMs - nowMs < Math.min(soonMaxMs, soonPart * (untilMs - fromMs)) };
  });
  return [...Map.groupBy(all, ({ use, node }) => `${use} ${node}`).values()].map(
    (same) => same.toSorted((a, b) => Number(b.isSoon) - Number(a.isSoon) || a.untilMs - b.untilMs)[0]!,
  );
}

export function certificateFindings(expiries: readonly CertificateExpiry[] = []): Finding[] {
  const soon = expiries.filter(({ isSoon }) => isSoon);
  return [...Map.groupBy(soon, ({ use, serial }) => `${use} ${serial}`)].map(([object, same]) => {
    const { use, node, serial, untilMs } = same[0]!;
    const nodes = node === undefined ? '' : ` node ${same.map((one) => one.node).join(', ')}`;
    const place = use === 'server' ? `the server of${nodes}` : `${use}${nodes && ` for${nodes}`}`;
    return {
      code: 'certificate_expires',
      ...(node !== undefined && same.length === 1 && { node }),
      object,
      what: `a certificate of ${place} is valid only until ${new Date(untilMs).toISOString()}`,
      ...otherwise(
        `the certificate with the serial number ${serial} has not been renewed, and new connections fail without it`,
        use === 'server'
          ? 'renew the certificate, and reload the server'
          : 'replace the certificate in its file; this process needs no restart',
      ),
    };
  });
}

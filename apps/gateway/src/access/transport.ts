/** The gateway's certificates, for HTTP, gRPC and SQL. They are read once, at the start. */
import { X509Certificate } from 'node:crypto';
import { readFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { createSecureContext, TLSSocket } from 'node:tls';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';

export interface Certificates {
  readonly cert: Buffer;
  readonly key: Buffer;
  /** Authorities that sign client certificates. Null: clients need no certificate. */
  readonly clientCa: Buffer | null;
}

export type TlsSettings = Pick<Settings, 'tlsCertFile' | 'tlsKeyFile' | 'tlsClientCaFile'>;

/** Returns null without TLS. Throws `settings_invalid`, whose text never shows the content of a file. */
export function readCertificates({
  tlsCertFile,
  tlsKeyFile,
  tlsClientCaFile,
}: TlsSettings): Certificates | null {
  if (tlsCertFile === undefined && tlsKeyFile === undefined) {
    if (tlsClientCaFile === undefined) return null;
    throw invalid('PGQUORUM_TLS_CLIENT_CA_FILE: needs PGQUORUM_TLS_CERT_FILE and PGQUORUM_TLS_KEY_FILE');
  }
  if (tlsCertFile === undefined || tlsKeyFile === undefined)
    throw invalid('PGQUORUM_TLS_CERT_FILE and PGQUORUM_TLS_KEY_FILE: must be set together');
  const cert = read('PGQUORUM_TLS_CERT_FILE', tlsCertFile);
  const key = read('PGQUORUM_TLS_KEY_FILE', tlsKeyFile);
  const clientCa =
    tlsClientCaFile === undefined ? null : read('PGQUORUM_TLS_CLIENT_CA_FILE', tlsClientCaFile);
  try {
    createSecureContext({ cert, key });
  } catch (cause) {
    throw invalid(
      'PGQUORUM_TLS_CERT_FILE and PGQUORUM_TLS_KEY_FILE: must be a certificate and its private key',
      cause,
    );
  }
  // Refuse a CA file without a certificate. Node.js would then trust its default authorities, which sign certificates
  // for anybody.
  if (clientCa !== null) checkCertificate('PGQUORUM_TLS_CLIENT_CA_FILE', clientCa);
  return { cert, key, clientCa };
}

function read(name: string, file: string): Buffer {
  try {
    return readFileSync(file);
  } catch (cause) {
    throw invalid(`${name}: the file cannot be read`, cause);
  }
}

function checkCertificate(name: string, pem: Buffer): void {
  try {
    new X509Certificate(pem);
  } catch (cause) {
    throw invalid(`${name}: contains no certificate`, cause);
  }
}

const invalid = (detail: string, cause?: unknown): PgquorumError =>
  new PgquorumError('settings_invalid', detail, { cause });

/**
 * The options of a TLS server. A client may connect without a certificate. It can then ask for health; for any
 * other request, the error says that a certificate is needed.
 */
export const tlsOptions = ({ cert, key, clientCa }: Certificates): object => ({
  cert,
  key,
  minVersion: 'TLSv1.2',
  ...(clientCa === null ? {} : { ca: clientCa, requestCert: true, rejectUnauthorized: false }),
});

/**
 * Whether the client has shown a certificate that one of the authorities has signed. `authorized` alone is not enough:
 * a resumed TLS session can count as authorized without a certificate.
 */
export const presentsCertificate = (socket: Socket): boolean =>
  socket instanceof TLSSocket && socket.authorized && socket.getPeerCertificate().raw !== undefined;

/** The gateway's certificates, for HTTP, gRPC and SQL. Each new connection gets the current ones. */
import type { Socket } from 'node:net';
import { TLSSocket, type TlsOptions } from 'node:tls';
import type { TlsFiles } from '#core/platform/secrets/certificates.ts';
import { secretsOf, type Reloaded } from '#core/platform/secrets/secrets.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';

/** Without `ca`, clients need no certificate. */
export type Certificates = Reloaded<TlsFiles>;

/** Returns null without TLS. Throws `settings_invalid`. */
export function readCertificates(settings: Settings): Certificates | null {
  const { tlsCertFile, tlsKeyFile, tlsClientCaFile } = settings;
  if (tlsCertFile !== undefined || tlsKeyFile !== undefined) return secretsOf(settings).tls('server');
  if (tlsClientCaFile === undefined) return null;
  throw new PgquorumError(
    'settings_invalid',
    'PGQUORUM_TLS_CLIENT_CA_FILE: needs PGQUORUM_TLS_CERT_FILE and PGQUORUM_TLS_KEY_FILE',
  );
}

/**
 * The options of a TLS server. A client may connect without a certificate. It can then ask for health; for any
 * other request, the error says that a certificate is needed.
 */
export const tlsOptions = ({ cert, key, ca }: TlsFiles): TlsOptions => ({
  cert,
  key,
  minVersion: 'TLSv1.2',
  ...(ca === undefined ? {} : { ca, requestCert: true, rejectUnauthorized: false }),
});

/**
 * Whether the client has shown a certificate that one of the authorities has signed. `authorized` alone is not enough:
 * a resumed TLS session can count as authorized without a certificate.
 */
export const presentsCertificate = (socket: Socket): boolean =>
  socket instanceof TLSSocket && socket.authorized && socket.getPeerCertificate().raw !== undefined;

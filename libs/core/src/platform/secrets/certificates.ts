/** Reads and checks PEM files. All functions throw `settings_invalid`, whose text never shows the content of a file. */
import { createPrivateKey, X509Certificate } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { createSecureContext } from 'node:tls';
import { PgquorumError } from '../errors/error.ts';
import { settingsTable } from '../config/settings.ts';

/** The settings that name the files of each use of TLS. */
export const tlsSettings = {
  server: { cert: 'tlsCertFile', key: 'tlsKeyFile', ca: 'tlsClientCaFile' },
  kafka: { cert: 'kafkaTlsCertFile', key: 'kafkaTlsKeyFile', ca: 'kafkaTlsCaFile' },
} as const;
export type TlsUse = keyof typeof tlsSettings;

/** The contents of the files, in PEM. `ca` has the authorities that sign the certificates of the other side. */
export interface TlsFiles {
  readonly cert?: string | undefined;
  readonly key?: string | undefined;
  readonly ca?: string | undefined;
}

const invalid = (detail: string, cause?: unknown): PgquorumError =>
  new PgquorumError('settings_invalid', detail, { cause });

export function readSettingFile(setting: string, file: string): string {
  try {
    return readFileSync(file, 'utf8');
  } catch (cause) {
    const { code = 'error' } = cause as NodeJS.ErrnoException;
    throw invalid(`${setting}: ${code}: the file ${file} cannot be read`, cause);
  }
}

/** Splits a PEM file into its blocks. A block that is cut off is returned too, so that parsing it fails. */
export const pemBlocks = (text: string): string[] =>
  text.split(/(?=-----BEGIN )/).filter((block) => block.startsWith('-----BEGIN '));

/** The certificates of a PEM file, which may also contain a key. Throws if it has none, or a broken one. */
export function parseCertificates(setting: string, text: string): X509Certificate[] {
  const blocks = pemBlocks(text).filter(
    (block) => !/^-----BEGIN [A-Z ]*(KEY|PARAMETERS|CRL)-----/.test(block),
  );
  if (blocks.length === 0) throw invalid(`${setting}: contains no certificate`);
  try {
    return blocks.map((block) => new X509Certificate(block));
  } catch (cause) {
    throw invalid(`${setting}: contains an incomplete or broken certificate`, cause);
  }
}

export function checkTlsFiles(use: TlsUse, files: TlsFiles): TlsFiles {
  const nameOf = (part: keyof TlsFiles): string => settingsTable[tlsSettings[use][part]].env;
  const { cert, key, ca } = files;
  // Without a certificate in `ca`, Node.js would trust its default authorities, which sign certificates for anybody.
  if (ca !== undefined) parseCertificates(nameOf('ca'), ca);
  if (cert === undefined && key === undefined) return files;
  const pair = `${nameOf('cert')} and ${nameOf('key')}`;
  if (cert === undefined || key === undefined) throw invalid(`${pair}: must be set together`);
  const [own] = parseCertificates(nameOf('cert'), cert);
  try {
    // OpenSSL alone would accept a key of another type than that of the certificate.
    if (!own!.checkPrivateKey(createPrivateKey(key)))
      throw new Error('the key is that of another certificate');
    createSecureContext({ cert, key });
  } catch (cause) {
    throw invalid(`${pair}: must be a certificate and its private key`, cause);
  }
  return files;
}

/**
 * What the TLS settings of a node's URL mean. They follow libpq, with the differences that docs/operating/security.md
 * names. The files are read for each connection, so they can be replaced while a process runs.
 */
import { existsSync, readFileSync } from 'node:fs';
import { homedir } from 'node:os';
import { join } from 'node:path';
import { createSecureContext, getCACertificates, type ConnectionOptions, type SecureContext } from 'node:tls';
import { tlsFiles, type TlsFile, type TlsSettings } from '../platform/config/node-url.ts';
import { TlsError } from './classify.ts';

const defaultFiles: Record<TlsFile, string> = {
  sslrootcert: 'root.crt',
  sslcert: 'postgresql.crt',
  sslkey: 'postgresql.key',
  sslcrl: 'root.crl',
};

function foundInHome(): (readonly [TlsFile, string])[] {
  let folder: string;
  try {
    folder = join(homedir(), '.postgresql');
  } catch {
    return []; // the account has no home
  }
  return tlsFiles
    .map((name) => [name, join(folder, defaultFiles[name])] as const)
    .filter(([, path]) => existsSync(path));
}

/** The files that are set, and those that libpq would find in the user's home. */
export function tlsFilesOf({ mode, files }: TlsSettings): TlsSettings['files'] {
  return {
    ...(mode === 'verify-full' && { sslrootcert: 'system' }),
    ...Object.fromEntries(foundInHome()),
    ...files,
  };
}

/** The authorities of `sslrootcert=system`: those of Node.js, and those of the operating system. */
export const systemAuthorities = (): string[] => [
  ...new Set([...getCACertificates('default'), ...getCACertificates('system')]),
];

function read(name: TlsFile, path: string | undefined): string | undefined {
  if (path === undefined || (name === 'sslrootcert' && path === 'system')) return path;
  let text: string;
  try {
    text = readFileSync(path, 'utf8');
  } catch (cause) {
    const { code } = cause as NodeJS.ErrnoException;
    throw new TlsError(`the file of ${name} cannot be read (${code})`, { cause });
  }
  // Node.js would take an empty text for a missing one, and trust its own authorities.
  if (text === '') throw new TlsError(`the file of ${name} is empty`);
  return text;
}

/** By the contents of the files. Parsing a provider's bundle of authorities takes longer than a handshake. */
const contexts = new Map<string, SecureContext>();
const contextsMax = 50;

export function tlsOptionsOf(settings: TlsSettings): ConnectionOptions {
  const { mode, passphrase } = settings;
  const files = tlsFilesOf(settings);
  const [ca, cert, key, crl] = tlsFiles.map((name) => read(name, files[name]));
  if (mode === 'verify-ca' && ca === undefined) throw new TlsError('sslmode=verify-ca needs sslrootcert');
  const contents = JSON.stringify([ca, cert, key, crl, passphrase]);
  if (!contexts.has(contents)) {
    if (contexts.size >= contextsMax) contexts.clear();
    const authorities = ca === 'system' ? systemAuthorities() : ca;
    try {
      contexts.set(contents, createSecureContext({ ca: authorities, cert, key, crl, passphrase }));
    } catch (cause) {
      throw new TlsError(`the files for TLS cannot be used: ${(cause as Error).message}`, { cause });
    }
  }
  return {
    secureContext: contexts.get(contents)!,
    // If there is a root certificate, libpq checks the chain in every mode.
    rejectUnauthorized: ca !== undefined,
    ...(mode !== 'verify-full' && { checkServerIdentity: () => undefined }),
    ALPNProtocols: ['postgresql'],
  };
}

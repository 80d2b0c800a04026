/**
 * The URL of a node, as libpq reads it. It may list several hosts, as in `postgres://role@a:5432,b:5433/database`.
 * `URL` cannot parse such a list, so code that looks into a node's URL uses this file. Pure.
 */

export interface Host {
  /** A name, an IP address, or the folder of a Unix socket. */
  readonly host: string;
  readonly port: number;
}

type Environment = Readonly<Record<string, string | undefined>>;

function partsOf(url: string): { readonly head: string; readonly hosts: string; readonly tail: string } {
  const [, head = '', hosts = '', tail = url] = /^([^/]*\/\/(?:[^/?#]*@)?)([^/?#]*)(.*)$/s.exec(url) ?? [];
  return { head, hosts, tail };
}

/** If a parameter occurs twice, the last value counts. */
export const parametersOf = (url: string): ReadonlyMap<string, string> =>
  new Map(new URLSearchParams(/\?([^#]*)/.exec(url)?.[1]));

/** The same text, without the further hosts. */
export function withFirstHost(url: string): string {
  const { head, hosts, tail } = partsOf(url);
  return head + hosts.split(',')[0]! + tail;
}

/** Parses everything but the hosts, for which the result has a placeholder. Null if the URL is not valid. */
export function parseNodeUrl(url: string): URL | null {
  const { head, tail } = partsOf(url);
  return URL.canParse(`${head}hosts${tail}`) ? new URL(`${head}hosts${tail}`) : null;
}

/** Returns a valid URL with the changes that `edit` makes. Its hosts stay. */
export function editNodeUrl(url: string, edit: (parsed: URL) => void): string {
  const parsed = parseNodeUrl(url)!;
  edit(parsed);
  const { head, tail } = partsOf(parsed.href);
  return head + partsOf(url).hosts + tail;
}

const notValid = 'is not a valid URL: check the port, and percent-encode special characters in the password';

/** Throws if the hosts or ports are not valid. The parameters `host` and `port` take precedence. */
export function hostsOf(url: string, env: Environment): Host[] {
  const entries = partsOf(url)
    .hosts.split(',')
    .map((entry) => /^(?:\[([\w:.%]+)\]|([^\s:[\]]*))(?::(\d*))?$/.exec(entry));
  if (entries.includes(null)) throw new Error(notValid);
  const parameters = parametersOf(url);
  const listOf = (name: string, written: readonly string[]): string[] =>
    (parameters.get(name) || written.join(',') || env[`PG${name.toUpperCase()}`] || '').split(',');
  const names = listOf(
    'host',
    entries.map((entry) => entry![1] ?? decodeURIComponent(entry![2]!)),
  );
  const ports = listOf(
    'port',
    entries.map((entry) => entry![3] ?? ''),
  ).map((port) => Number(port || 5432));
  if (!ports.every((port) => Number.isInteger(port) && port >= 0 && port < 65536)) throw new Error(notValid);
  if (ports.length !== 1 && ports.length !== names.length)
    throw new Error(`has ${names.length} hosts and ${ports.length} ports`);
  return names.map((name, at) => ({ host: name || 'localhost', port: ports[at] ?? ports[0]! }));
}

/** Whether connections to this host stay on this machine. */
export const isLocal = ({ host }: Host): boolean => /^(\/.*|localhost|127(\.\d+){3}|::1)$/.test(host);

const sslModes = ['disable', 'allow', 'prefer', 'require', 'verify-ca', 'verify-full'] as const;
export type SslMode = (typeof sslModes)[number];

/** The parameters of libpq that name files. */
export const tlsFiles = ['sslrootcert', 'sslcert', 'sslkey', 'sslcrl'] as const;
export type TlsFile = (typeof tlsFiles)[number];

export interface TlsSettings {
  readonly mode: SslMode;
  /** `sslnegotiation=direct`: the handshake begins without asking the server first. */
  readonly isDirect: boolean;
  /** The paths that are set. `sslrootcert` may also be `system`. */
  readonly files: Readonly<Partial<Record<TlsFile, string>>>;
  readonly passphrase: string | undefined;
}

/**
 * Throws if the settings are not valid. As in libpq, the default mode is `prefer`. But for this machine it is `allow`:
 * nobody can listen in there, so TLS would only cost time.
 */
export function tlsSettingsOf(url: string, env: Environment): TlsSettings {
  const parameters = parametersOf(url);
  const valueOf = (name: string) => parameters.get(name) || env[`PG${name.toUpperCase()}`] || undefined;
  const files = Object.fromEntries(
    tlsFiles.flatMap((name) => (valueOf(name) ? [[name, valueOf(name)]] : [])),
  );
  const trustsSystem = valueOf('sslrootcert') === 'system';
  const staysHere = Object.keys(files).length === 0 && hostsOf(url, env).every(isLocal);
  const ssl = parameters.get('ssl');
  if (ssl !== undefined && ssl !== 'true') throw new Error('has the parameter ssl: use sslmode instead');
  const wanted =
    parameters.get('sslmode') ||
    (ssl && 'require') ||
    valueOf('sslmode') ||
    (trustsSystem ? 'verify-full' : staysHere ? 'allow' : 'prefer');
  const mode = sslModes.find((known) => known === wanted);
  if (mode === undefined) throw new Error(`has an unknown sslmode: use one of ${sslModes.join(', ')}`);
  if (trustsSystem && mode !== 'verify-full')
    throw new Error('has sslrootcert=system, which needs sslmode=verify-full');
  const negotiation = valueOf('sslnegotiation') ?? 'postgres';
  const isDirect = negotiation === 'direct';
  if (!isDirect && negotiation !== 'postgres')
    throw new Error('has an unknown sslnegotiation: use postgres or direct');
  if (isDirect && sslModes.indexOf(mode) < sslModes.indexOf('require'))
    throw new Error('has sslnegotiation=direct, which needs sslmode=require or stricter');
  return { mode, isDirect, files, passphrase: parameters.get('sslpassword') };
}

/** Says what is wrong with a URL, or returns null. The text quotes nothing, because a URL may have a password. */
export function nodeUrlMistake(url: string): string | null {
  if (parseNodeUrl(url) === null) return notValid;
  try {
    hostsOf(url, {});
    // The environment is not known here. This mode fits all other parameters.
    tlsSettingsOf(url, { PGSSLMODE: 'verify-full' });
    return null;
  } catch (cause) {
    return cause instanceof URIError ? notValid : (cause as Error).message;
  }
}

/**
 * The passwords with which this process logs in to the nodes. They are looked up when a server asks for one.
 *
 * A role has one password, and it never changes at the same moment as the files of all processes. So a login that is
 * refused is repeated with the other passwords that the process knows for that node. The one that was accepted last is
 * remembered, also after it has left its file.
 */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { parametersOf, type Host } from '../platform/config/node-url.ts';
import { secretsOf } from '../platform/secrets/secrets.ts';
import type { Settings } from '../platform/config/settings.ts';
import { passwordOf, roleOf, withPassword } from '../platform/config/url-password.ts';
import { monotonicMs } from '../platform/runtime.ts';
import { PasswordCommand } from './password-command.ts';
import { passwordsIn, type Login } from './password-file.ts';
import { hasCondition, sqlState } from './sqlstate.ts';

/** This process has no password to offer. It counts as a refused login, because the server is running. */
export class PasswordError extends Error {
  readonly code = sqlState('invalid_password');
}

const followed: Settings[] = [];

/** Uses the command of these settings, and the changes of the passwords in their URLs, until it is disposed of. */
export function followPasswords(settings: Settings): Disposable {
  const stack = new DisposableStack();
  followed.push(settings);
  stack.defer(() => void followed.splice(followed.indexOf(settings), 1));
  return stack;
}

const addressesOf = ({ nodes = [], discovery }: Settings): { name: string; url: string }[] =>
  discovery === undefined ? nodes : [{ name: '', url: discovery }];

/**
 * The passwords that the settings have got since the start: that of this address, or else those that have replaced its
 * password. A node that is not listed has the password of a listed one (topology/stored-address.ts), or that for DNS.
 */
function changedInSettings(url: string): string[] {
  return followed.flatMap((settings) => {
    const first = addressesOf(settings);
    const now = addressesOf(secretsOf(settings).settings.current);
    const own = now.find((node) => withPassword(node.url, '') === withPassword(url, ''));
    const sharing = first.filter(
      (node) => passwordOf(url) !== '' && passwordOf(node.url) === passwordOf(url),
    );
    return (own === undefined ? now.filter(({ name }) => sharing.some((node) => node.name === name)) : [own])
      .filter((node) => !first.some((before) => before.url === node.url))
      .map((node) => passwordOf(node.url));
  });
}

/** Unlike libpq, this function accepts a file that the group may read, because Kubernetes mounts Secrets that way. */
function readPasswordFile(url: string): string {
  const named = parametersOf(url).get('passfile') || process.env['PGPASSFILE'];
  try {
    return readFileSync(named || join(process.env['HOME'] ?? '/', '.pgpass'), 'utf8');
  } catch (cause) {
    if (!named) return '';
    throw new PasswordError(`the password file cannot be read (${(cause as NodeJS.ErrnoException).code})`);
  }
}

const commands = new Map<string, PasswordCommand>();

function commandFor(login: Login): PasswordCommand | undefined {
  // The parts of the library that have no settings use the environment.
  const text =
    followed.findLast(({ passwordCommand }) => passwordCommand !== undefined)?.passwordCommand ??
    process.env['PGQUORUM_PASSWORD_COMMAND'];
  if (!text) return undefined;
  const key = JSON.stringify([text, login]);
  if (!commands.has(key)) commands.set(key, new PasswordCommand(text, login, process.env));
  return commands.get(key);
}

/** By URL and host. */
const accepted = new Map<string, string>();
const keyOf = (url: string, { host, port }: Host): string => `${host} ${port} ${url}`;

/** The most likely password first. Some may be missing or occur twice. */
async function* candidates(url: string, login: Login): AsyncGenerator<string | undefined> {
  const own = passwordOf(url) || process.env['PGPASSWORD'];
  const command = commandFor(login);
  // A token expires, so the one that was accepted last is not the best.
  if (!own) yield await command?.password();
  yield accepted.get(keyOf(url, login));
  yield* changedInSettings(url);
  yield own;
  yield* passwordsIn(readPasswordFile(url), login);
  yield await command?.renewed();
  if (command?.problem) throw new PasswordError(command.problem);
}

async function* offers(url: string, login: Login): AsyncGenerator<string, void> {
  const tried = new Set<string>();
  for await (const password of candidates(url, login)) {
    if (!password || tried.has(password)) continue;
    tried.add(password);
    yield password;
  }
  if (tried.size === 0)
    throw new PasswordError(
      'the server asks for a password, and the address has none that is in the settings or in PGPASSFILE',
    );
  // The role may have got the first password while the others were tried.
  if (tried.size > 1) yield [...tried][0]!;
}

/** Whether this process uses the password of `url`, now or at its start, for one of these nodes with the same role. */
export const hasKnownPassword = (url: string, nodes: readonly { readonly url: string }[]): boolean =>
  nodes.some(
    (node) =>
      roleOf(node.url) === roleOf(url) &&
      [passwordOf(node.url), ...changedInSettings(node.url)].includes(passwordOf(url)),
  );

/** By URL. */
const lastLogins = new Map<string, { readonly atMs: number; readonly refusal?: unknown }>();

/** The last login to this address that has succeeded, or for which no password was accepted. */
export const lastLoginTo = (url: string) => lastLogins.get(url);

type Account = Pick<Login, 'role' | 'database'>;

/** The passwords for one new connection. */
export class PasswordTrial {
  readonly #url: string;
  readonly #account: () => Account;
  readonly #hosts = new Map<string, { rest: AsyncGenerator<string, void>; next: Promise<string | void> }>();
  #sent: { readonly key: string; readonly password: string } | null = null;

  constructor(url: string, account: () => Account) {
    this.#url = url;
    this.#account = account;
  }

  /** The password to send now. Throws a PasswordError. */
  async passwordFor(host: Host): Promise<string> {
    const key = keyOf(this.#url, host);
    if (!this.#hosts.has(key)) {
      const rest = offers(this.#url, { ...host, ...this.#account() });
      this.#hosts.set(key, { rest, next: rest.next().then(({ value }) => value) });
    }
    const password = (await this.#hosts.get(key)!.next) as string;
    this.#sent = { key, password };
    return password;
  }

  succeeded(): void {
    lastLogins.set(this.#url, { atMs: monotonicMs() });
    if (this.#sent !== null) accepted.set(this.#sent.key, this.#sent.password);
  }

  /** Resolves if the server has refused the password, and there is another one. Otherwise throws. */
  async failed(cause: unknown): Promise<void> {
    const sent = this.#sent;
    this.#sent = null;
    if (sent === null || !hasCondition(cause, 'any_invalid_authorization')) throw cause;
    const host = this.#hosts.get(sent.key)!;
    host.next = host.rest.next().then(({ value }) => value);
    if ((await host.next) !== undefined) return;
    if (hasCondition(cause, 'invalid_password'))
      lastLogins.set(this.#url, { atMs: monotonicMs(), refusal: cause });
    throw cause;
  }
}

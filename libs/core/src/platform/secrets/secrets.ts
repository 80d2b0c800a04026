/**
 * The secrets of a process as they are now. They are read again when their files change (docs/operating/security.md).
 *
 * Invariant: a value is replaced only by a whole and valid one. Otherwise the old one stays, and health reports it.
 *
 * The contents of the files are compared once a second. File events would miss a changed symbolic link, which is how
 * Kubernetes updates a Secret, and changes on network file systems.
 */
import type { X509Certificate } from 'node:crypto';
import { existsSync, readdirSync } from 'node:fs';
import { join } from 'node:path';
import { isPgquorumError, PgquorumError } from '../errors/error.ts';
import type { Logger } from '../observability/logger.ts';
import { setRepeatingTimer } from '../runtime.ts';
import {
  checkTlsFiles,
  parseCertificates,
  readSettingFile,
  tlsSettings,
  type TlsFiles,
  type TlsUse,
} from './certificates.ts';
import {
  loadSettings,
  secretsDirOf,
  settingsTable,
  type ModelEndpoint,
  type Settings,
  type SettingsTable,
} from '../config/settings.ts';
import type { Tuning } from '../config/tuning.ts';
import { passwordOf, withPassword } from '../config/url-password.ts';

export const settingsFile = 'pgquorum.yaml';
const checkEveryMs = 1000;

/** A value that is made from the contents of files. */
export class Reloaded<T> {
  #current: T;
  #problem: string | null = null;
  /** The contents at the last check, and those from which `current` or `problem` was made. */
  #seen: string;
  #tried: string;
  readonly #read: () => { readonly contents: string; readonly parse: () => T };
  readonly #listeners: ((value: T) => void)[] = [];

  /** `read` and `parse` throw `settings_invalid`. The first time, so does this function. */
  static of<Contents, T>(read: () => Contents, parse: (contents: Contents) => T): Reloaded<T> {
    return new Reloaded(() => {
      try {
        const contents = read();
        return { contents: JSON.stringify(contents), parse: () => parse(contents) };
      } catch (cause) {
        const parse = (): never => {
          throw cause;
        };
        return { contents: String(cause), parse };
      }
    });
  }

  private constructor(read: () => { readonly contents: string; readonly parse: () => T }) {
    const { contents, parse } = read();
    this.#read = read;
    this.#current = parse();
    this.#seen = this.#tried = contents;
  }

  get current(): T {
    return this.#current;
  }

  /** Why the files cannot be used as they are now. */
  get problem(): string | null {
    return this.#problem;
  }

  onChange(listener: (value: T) => void): void {
    this.#listeners.push(listener);
  }

  /**
   * Takes new contents when it sees them for the second time, because a file that is being written may look valid.
   * Returns whether it has taken or refused new contents.
   */
  check(): boolean {
    const { contents, parse } = this.#read();
    const isSteady = contents === this.#seen;
    this.#seen = contents;
    if (!isSteady || contents === this.#tried) return false;
    this.#tried = contents;
    try {
      this.#current = parse();
      this.#problem = null;
      for (const listener of this.#listeners) listener(this.#current);
    } catch (cause) {
      this.#problem = isPgquorumError(cause) ? cause.detail : String(cause);
    }
    return true;
  }
}

export class Secrets {
  readonly #first: Settings;
  readonly #settings: Reloaded<Settings>;
  readonly #all = new Map<string, Reloaded<unknown>>();

  constructor(
    first: Settings,
    settings = Reloaded.of(
      () => null,
      () => first,
    ),
  ) {
    this.#first = first;
    this.#settings = this.follow('the settings', () => settings);
  }

  /** The settings as their files have them now. Only secrets may be taken from here: the rest needs a restart. */
  get settings(): Reloaded<Settings> {
    return this.#settings;
  }

  /** Makes the value at the first call with this name, and keeps it up to date from then on. */
  follow<T>(name: string, make: () => Reloaded<T>): Reloaded<T> {
    if (!this.#all.has(name)) this.#all.set(name, make() as Reloaded<unknown>);
    return this.#all.get(name) as Reloaded<T>;
  }

  /** The first call reads the files, and may throw `settings_invalid`. */
  tls(use: TlsUse): Reloaded<TlsFiles> {
    const read = (part: keyof TlsFiles): string | undefined => {
      const setting = tlsSettings[use][part];
      const file = this.#first[setting];
      return file === undefined ? undefined : readSettingFile(settingsTable[setting].env, file);
    };
    return this.follow(tlsName(use), () =>
      Reloaded.of(
        () => ({ cert: read('cert'), key: read('key'), ca: read('ca') }),
        (files) => checkTlsFiles(use, files),
      ),
    );
  }

  /** The certificates that the process uses now, for each setting that names a file of them. */
  get certificates(): { readonly setting: string; readonly certificates: X509Certificate[] }[] {
    const uses = (Object.keys(tlsSettings) as TlsUse[]).filter((use) => this.#all.has(tlsName(use)));
    return uses.flatMap((use) =>
      (['cert', 'ca'] as const).flatMap((part) => {
        const text = this.tls(use).current[part];
        const setting = settingsTable[tlsSettings[use][part]].env;
        return text === undefined ? [] : [{ setting, certificates: parseCertificates(setting, text) }];
      }),
    );
  }

  /** The changes of files that the process has refused. */
  get problems(): string[] {
    return [...this.#all.values()].flatMap(({ problem }) => problem ?? []);
  }

  /** Checks the files until the result is disposed of. */
  watch(logger: Logger): Disposable {
    return setRepeatingTimer(() => {
      for (const [name, value] of this.#all) {
        if (!value.check()) continue;
        if (value.problem === null) logger.info(`reloaded the secrets in ${name}`);
        else logger.warn(`kept the old secrets in ${name}: ${value.problem}`);
      }
    }, checkEveryMs).unref();
  }
}

const tlsName = (use: TlsUse): string => `the TLS files (${use})`;

const secrets = new WeakMap<Settings, Secrets>();

/** All parts of a program get the same settings, and so the same secrets. */
export function secretsOf(settings: Settings): Secrets {
  if (!secrets.has(settings)) secrets.set(settings, new Secrets(settings));
  return secrets.get(settings)!;
}

/** The endpoints of the settings, each with its current key. A key that is meant for another URL is not taken. */
export const endpointsOf = <T extends ModelEndpoint>(
  settings: Settings,
  listOf: (of: Settings) => readonly T[] | undefined,
): T[] =>
  (listOf(settings) ?? []).map((first) => ({
    ...first,
    get key() {
      const current = listOf(secretsOf(settings).settings.current);
      return (current?.find(({ name, url }) => name === first.name && url === first.url) ?? first).key;
    },
  }));

interface ReadOptions {
  readonly tuning?: Partial<Tuning>;
  /** Null: no settings file is read. */
  readonly file?: string | null;
}

/** Reads the settings from the environment and from their files, which `secretsOf` then follows. */
export function readSettings(
  table: SettingsTable,
  env: Readonly<Record<string, string | undefined>>,
  { tuning, file = settingsFile }: ReadOptions = {},
): Settings {
  const readYaml = () => (file !== null && existsSync(file) ? readSettingFile(file, file) : undefined);
  const folder = secretsDirOf(env, readYaml());
  const reloaded = Reloaded.of(
    () => ({ yaml: readYaml(), files: folder === undefined ? {} : readFolder(folder) }),
    ({ yaml, files }) => ({
      ...withPasswords(loadSettings(table, { ...env, ...files }, yaml), files),
      ...tuning,
    }),
  );
  secrets.set(reloaded.current, new Secrets(reloaded.current, reloaded));
  return reloaded.current;
}

/** Reads the files that are named after a setting, or `<node>.password`. */
function readFolder(folder: string): Record<string, string> {
  const setting = settingsTable.secretsDir.env;
  const invalid = (detail: string, cause?: unknown): PgquorumError =>
    new PgquorumError('settings_invalid', `${setting}: ${detail}`, { cause });
  let names: string[];
  try {
    names = readdirSync(folder).filter((name) => /^(PGQUORUM_[A-Z\d_]+|[\w-]+\.password)$/.test(name));
  } catch (cause) {
    throw invalid(`the folder ${folder} cannot be read`, cause);
  }
  return Object.fromEntries(
    names.toSorted().map((name) => {
      const text = readSettingFile(setting, join(folder, name)).replace(/[\r\n]+$/, '');
      if (text === '') throw invalid(`the file ${name} is empty`);
      return [name, text];
    }),
  );
}

/** A file may have a whole URL instead of the password, because operators of Postgres put that into a Secret. */
function withPasswords(settings: Settings, files: Readonly<Record<string, string>>): Settings {
  const nodes = settings.nodes?.map((node) => {
    const text = files[`${node.name}.password`];
    if (text === undefined) return node;
    return {
      ...node,
      url: withPassword(node.url, /^postgres(ql)?:\/\//.test(text) ? passwordOf(text) : text),
    };
  });
  return { ...settings, nodes };
}

/** The settings of this process, also as environment variables for child processes. */
import {
  chmodSync,
  chownSync,
  readFileSync,
  realpathSync,
  renameSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { parseDocument } from 'yaml';
import { readSettings as readFrom, settingsFile } from '#core/platform/secrets/secrets.ts';
import { loadSettings, settingsTableWith, type Settings } from '#core/platform/config/settings.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { followPasswords } from '#core/postgres/passwords.ts';
import { withoutPasswords } from '#host/cli/text.ts';
import { features } from '#features/index.ts';
import { Cli, type FrameOptions } from '#host/cli/cli.ts';

export { settingsFile };

const settingsTable = settingsTableWith(features);

/** The settings as this process has first read them. */
let first: Settings | undefined;

export function readSettings(): Settings {
  const settings = readFrom(settingsTable, process.env);
  if (first === undefined) followPasswords((first = settings));
  return settings;
}

/** Its settings are read when the command first needs them. */
export const newCli = (options: FrameOptions, signal: AbortSignal): Cli =>
  new Cli(options, signal, readSettings);

/** Returns each setting with its value as text. If the settings are invalid, returns the mistakes and the defaults. */
export function describeSettings() {
  let settings = loadSettings(settingsTable, {});
  let mistakes = undefined as string | undefined;
  try {
    settings = readSettings();
  } catch (cause) {
    if (!isPgquorumError(cause)) throw cause;
    mistakes = cause.detail;
  }
  const all = Object.entries(settingsTable).map(([key, { env, fallback, unit, secret, about }]) => {
    const value = asText(settings[key as keyof Settings]) ?? null;
    const shown = value && (secret === true ? '***' : withoutPasswords(value));
    return { name: env, value: shown, default: asText(fallback) ?? null, unit, about };
  });
  return { all, mistakes };
}

export const isInEnvironment = (name: string): boolean => (process.env[name] ?? '') !== '';

/**
 * Writes settings to the settings file, and removes those that are undefined. Other settings and comments stay. The
 * file contains secrets, so other users get no read access. An existing file keeps its mode if that mode allows access
 * only to the owner and the group.
 */
export function changeSettingsFile(changes: Readonly<Record<string, unknown>>): void {
  const before = statSync(settingsFile, { throwIfNoEntry: false });
  const path = before === undefined ? settingsFile : realpathSync(settingsFile);
  const document = parseDocument(before === undefined ? '' : readFileSync(path, 'utf8'));
  for (const [name, value] of Object.entries(changes))
    if (value !== undefined) document.set(name, value);
    else if (document.has(name)) document.delete(name);
  const next = `${path}.${process.pid}.new`;
  writeFileSync(next, document.toString({ lineWidth: 0 }).replace(/^\{\}\n/m, ''), {
    mode: 0o600,
    flag: 'wx',
    flush: true,
  });
  if (before !== undefined && [0, before.uid].includes(process.getuid?.() ?? -1)) {
    chownSync(next, before.uid, before.gid);
    if ((before.mode & 0o007) === 0) chmodSync(next, before.mode);
  }
  renameSync(next, path);
}

/**
 * Converts the settings to environment variables for child processes. Leaves out the secrets that this process has not
 * changed. A child reads them from the same place, and so notices when their files change.
 */
export function settingsAsEnvironment(settings: Settings): Record<string, string> {
  const entries = Object.entries(settingsTable).map(([key, { env, secret }]) => {
    const text = asText(settings[key as keyof Settings]);
    return [
      env,
      secret === true && text === asText(first?.[key as keyof Settings]) ? undefined : text,
    ] as const;
  });
  return Object.fromEntries(
    entries.filter((entry): entry is readonly [string, string] => entry[1] !== undefined),
  );
}

function asText(value: unknown): string | undefined {
  if (value === undefined) return undefined;
  if (Array.isArray(value))
    return value.every((item) => typeof item === 'string') ? value.join(',') : JSON.stringify(value);
  return typeof value === 'string' ? value : JSON.stringify(value);
}

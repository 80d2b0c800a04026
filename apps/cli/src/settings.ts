/** The settings of this process, also as environment variables for child processes. */
import { existsSync, readFileSync } from 'node:fs';
import { loadSettings, settingsTable, type Settings } from '#core/platform/config/settings.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';

const settingsFile = 'pgquorum.yaml';

export function readSettings(): Settings {
  return loadSettings(process.env, existsSync(settingsFile) ? readFileSync(settingsFile, 'utf8') : undefined);
}

/** Each setting with its value as a text. If there are mistakes, it returns them, and the defaults. */
export function describeSettings() {
  let [settings, mistakes] = [loadSettings({}), undefined as string | undefined];
  try {
    settings = readSettings();
  } catch (cause) {
    if (!isPgquorumError(cause)) throw cause;
    mistakes = cause.detail;
  }
  const all = Object.entries(settingsTable).map(([key, { env, fallback, unit, secret, about }]) => {
    const value = asText(settings[key as keyof Settings]) ?? null;
    const shown = value !== null && secret === true ? '***' : value;
    return { name: env, value: shown, default: asText(fallback) ?? null, unit, about };
  });
  return { all, mistakes };
}

/** The environment of this process with further variables, for a command of the user. */
export const environmentWith = (more: Readonly<Record<string, string>>): NodeJS.ProcessEnv => ({
  ...process.env,
  ...more,
});

/** Child processes only read the environment. So settings from the file must be put there too. */
export function settingsAsEnvironment(settings: Settings): Record<string, string> {
  const entries = Object.entries(settingsTable).map(
    ([key, entry]) => [entry.env, asText(settings[key as keyof Settings])] as const,
  );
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

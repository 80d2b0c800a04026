/** `pgquorum keys` edits PGQUORUM_API_KEYS in the settings file. It needs no gateway. */
import { randomBytes } from 'node:crypto';
import { existsSync } from 'node:fs';
import { join } from 'node:path';
import { digestOf, keysMistake, parseApiKey } from '#core/platform/access/api-key.ts';
import { isTenantName, tenantNameRule } from '#core/platform/access/rights.ts';
import type { Cli } from '#host/cli/cli.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import { changeSettingsFile, isInEnvironment, settingsFile } from '../settings.ts';

const variable = 'PGQUORUM_API_KEYS';
const restart = 'restart every gateway, or pgquorum up';

/**
 * The name and the grants of an API key. A key in plain text has no name, so the start of its digest serves as the
 * name.
 */
function described(entry: string): { readonly name: string; readonly grants: string } {
  return {
    name: parseApiKey(entry).principal.replace(/^key:/, ''),
    grants: /^[^=]*=sha256:\w+:(.*)$/.exec(entry)?.[1] ?? '*',
  };
}

export function listKeys(cli: Cli): void {
  const items = (cli.settings.apiKeys ?? []).map(described);
  const columns = {
    NAME: ({ name }: (typeof items)[number]) => name,
    MAY: ({ grants }: (typeof items)[number]) => (grants === '*' ? 'everything' : grants),
  };
  cli.print(
    { items },
    cli.table(items, columns, 'There are no keys. To make one: pgquorum keys create <name>'),
  );
}

/** Where the keys come from, if that wins over the settings file, and what a change there needs. */
function otherSource({ settings: { secretsDir } }: Cli): { where: string; next: string } | null {
  const file = join(secretsDir ?? '', variable);
  if (secretsDir !== undefined && existsSync(file)) return { where: file, next: 'wait a few seconds' };
  return isInEnvironment(variable) ? { where: 'the environment', next: restart } : null;
}

export function createKey(name: string, granted: readonly string[] | undefined, cli: Cli): void {
  const { tenant } = cli.options;
  if (tenant !== undefined && !isTenantName(tenant)) throw usageError(`--tenant: ${tenantNameRule}`);
  const grants = tenant === undefined ? granted : [...(granted ?? ['*']), `tenant=${tenant}`];
  if (!/^[a-z][a-z0-9_-]{0,31}$/.test(name))
    throw usageError('the name of a key begins with a letter, and has at most 32 of a-z, 0-9, _ and -');
  const entries = cli.settings.apiKeys ?? [];
  if (entries.some((apiKey) => described(apiKey).name === name))
    throw new CommandError('key_exists', `there is a key ${name} already`, {
      hint: 'Create the new key under another name, and revoke the old one when nobody uses it any more.',
    });
  const key = randomBytes(24).toString('hex');
  const entry = `${name}=sha256:${digestOf(key).toString('hex')}${grants === undefined ? '' : `:${grants.join(';')}`}`;
  const mistake = keysMistake([entry]);
  if (mistake !== null) throw usageError(mistake.replace(/^entry 1/, '--grant'));
  const source = otherSource(cli);
  const isStored = source === null;
  if (isStored) changeSettingsFile({ [variable]: [...entries, entry] });
  cli.print({ ...described(entry), key, entry, isStored }, key);
  cli.note(
    isStored
      ? `This is the only time that the key is shown: ${settingsFile} has its digest. ` +
          'Gateways that read this file accept it within seconds.'
      : `This is the only time that the key is shown. It was not stored, because ${variable} is set in ` +
          `${source.where}, which wins over ${settingsFile}. Add this to that list, and ${source.next}:\n${entry}`,
  );
  if (entries.length === 0)
    cli.note('From then on every call needs a key. Commands take theirs from PGQUORUM_API_KEY.');
}

export async function revokeKey(name: string, cli: Cli): Promise<void> {
  const entries = cli.settings.apiKeys ?? [];
  const kept = entries.filter((entry) => described(entry).name !== name);
  if (kept.length === entries.length)
    throw new CommandError('key_not_found', `there is no key ${name}`, { hint: 'pgquorum keys lists all.' });
  const source = otherSource(cli);
  if (source !== null)
    throw new CommandError(
      'key_in_environment',
      `the key ${name} is in ${source.where}, not in ${settingsFile}`,
      {
        hint: `Remove it from ${variable}, and ${source.next}.`,
      },
    );
  await cli.confirm(
    kept.length > 0
      ? `Callers with the key ${name} will be refused.`
      : `${name} is the last key. After a restart without keys and JWTs, a gateway on a loopback address lets ` +
          'everybody on its machine do everything, and any other gateway refuses to start.',
  );
  changeSettingsFile({ [variable]: kept.length === 0 ? undefined : kept });
  cli.print(
    { name },
    `The key ${name} is removed from ${settingsFile}. Gateways that read this file refuse it within seconds.`,
  );
}

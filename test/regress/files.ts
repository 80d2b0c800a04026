/**
 * Reads the files of the suites, and makes each playable by itself for an ordinary owner.
 *
 * Many files have some statement that needs a superuser. So no file is left out for that reason. Such a
 * statement fails on the plain Postgres too, and is not counted.
 */
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { withKeys } from './keys.ts';
import { split, type Step } from './steps.ts';

export const modes = ['keyed', 'unchanged'] as const;
export type Mode = (typeof modes)[number];

export const leftOut: Readonly<Record<string, string>> = {
  test_setup: 'it makes the tables that other files read, and is played in part before each of them',
  psql: 'it tests the client',
  psql_crosstab: 'it tests the client',
  psql_pipeline: 'it tests the client, and its pipelines cannot be played statement by statement',
};

const vectorPrefix = 'pgvector.';

/** The names of the files that are played. Those of pgvector have a prefix, because some names are in both suites. */
export function fileNames(sources: string): string[] {
  const namesIn = (suite: string): string[] =>
    readdirSync(join(sources, suite, 'sql')).flatMap((file) => /^(.*)\.sql$/.exec(file)?.[1] ?? []);
  const names = [...namesIn('postgres'), ...namesIn('pgvector').map((name) => vectorPrefix + name)];
  return names.filter((name) => !(name in leftOut)).toSorted();
}

export function scriptOf(sources: string, name: string): string {
  const suite = name.startsWith(vectorPrefix) ? 'pgvector' : 'postgres';
  return readFileSync(join(sources, suite, 'sql', `${name.replace(vectorPrefix, '')}.sql`), 'utf8');
}

/** Whether the mode `keyed` changes anything in the file. */
export const takesKeys = (sources: string, name: string): boolean =>
  withKeys(split(scriptOf(sources, name))) !== undefined;

/** Returns undefined for the mode `keyed` if it changes nothing in the file. */
export function stepsOf(sources: string, name: string, mode: Mode): Step[] | undefined {
  const script = scriptOf(sources, name);
  const own = forOwner(sources, script);
  const steps = mode === 'keyed' ? withKeys(own) : own;
  return steps && [...(name.startsWith(vectorPrefix) ? [] : setupFor(sources, name, script)), ...steps];
}

/** Drops the commands that only describe or format. An owner reads no files of the server, so the client sends them. */
function forOwner(sources: string, script: string): Step[] {
  let file = '';
  return split(script).flatMap((step) => {
    const { text, kind } = step;
    if (kind === 'command') {
      if (text.startsWith('\\set filename ')) file = /:abs_srcdir '(.*)'/.exec(text)?.[1] ?? '';
      if (/^\\c(onnect)?\b/.test(text)) return { ...step, text: '\\connect' };
      return /^\\(set (?!VERBOSITY|SHOW_|ECHO|QUIET)|unset|if|pset null)/.test(text) ? step : [];
    }
    // The judge must see the warning by which pgquorum reports a statement as local.
    if (/^set\s+client_min_messages\b.*\berror\b/i.test(text))
      return { ...step, text: text.replace(/error/i, 'warning') };
    const path = join(sources, 'postgres', file);
    if (!/^copy\b[^]*\bfrom\s+:'filename'/i.test(text) || file === '' || !existsSync(path)) return step;
    return {
      ...step,
      text: text.replace(`:'filename'`, 'stdin'),
      input: `${readFileSync(path, 'utf8')}\\.\n`,
    };
  });
}

const subjectOf = ({ text }: Step): string | undefined =>
  /^(?:create (?:table|type|function|index \w+ on)|insert into|copy|vacuum(?: analyze)?) (\w+)/i.exec(
    text,
  )?.[1];

/**
 * The statements of the suite's setup for the objects that a script names, and for those that they need. The indexes of
 * the large tables come from another file. Without them, some queries take minutes.
 */
function setupFor(sources: string, name: string, script: string): Step[] {
  const indexes = split(name === 'create_index' ? '' : scriptOf(sources, 'create_index')).filter(({ text }) =>
    /^create index (onek|tenk)\w+ on (onek|tenk)\d? (using btree)?\(/i.test(text),
  );
  const all = [...forOwner(sources, scriptOf(sources, 'test_setup')), ...indexes];
  let named = script;
  const isNamed = (step: Step): boolean => new RegExp(`\\b${subjectOf(step)}\\b`, 'i').test(named);
  const candidates = all.filter((step) => subjectOf(step) !== undefined);
  for (const step of candidates.toReversed()) if (isNamed(step)) named += `\n${step.text}`;
  // Only a superuser may call a function leakproof.
  return candidates
    .filter(isNamed)
    .map((step) => ({ ...step, line: 0, kind: 'setup', text: step.text.replace(' leakproof', '') }));
}

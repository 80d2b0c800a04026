/**
 * Finds the words that may follow in a command line. The shell scripts that `pgquorum completion` prints use these
 * words as candidates.
 */
import type { FrameOptions } from '#host/cli/cli.ts';
import { nameOf, type Catalog, type Command } from '#host/cli/command.ts';
import { namesOf } from '#host/cli/failure.ts';
import { longOf, ownOptions, shown } from './help.ts';
import { globalOptions } from '#host/cli/options.ts';
import { newCli } from './settings.ts';

type Candidate = readonly [word: string, about?: string];

const optionsOf = (command: Command) =>
  new Map(
    [...ownOptions(command), ...Object.entries(globalOptions)].map(([name, option]) => [
      longOf(name),
      option,
    ]),
  );

async function valuesOf(kind: string | undefined, url: string | undefined): Promise<Candidate[]> {
  if (kind === 'shell') return [['bash'], ['zsh'], ['fish']];
  if (kind === 'transfer') return [[kind]];
  if (kind !== 'collection' && kind !== 'node') return [];
  const cli = newCli({ url } as FrameOptions, new AbortController().signal);
  return (await namesOf(kind, cli)).map((name) => [name]);
}

async function candidates(catalog: Catalog, before: readonly string[], typed: string): Promise<Candidate[]> {
  let command: Command = {
    use: 'pgquorum',
    about: '',
    examples: [],
    commands: Object.values(catalog).flat(),
  };
  let position = 0;
  const url = before.includes('--url') ? before[before.indexOf('--url') + 1] : undefined;
  for (let at = before[0] === 'help' ? 1 : 0; at < before.length; at++) {
    const word = before[at]!;
    if (word === '--') return [];
    const option = optionsOf(command).get(word);
    if (option?.value !== undefined && ++at === before.length)
      return option.choices?.map((choice) => [choice]) ?? valuesOf(option.value, url);
    if (word.startsWith('-')) continue;
    const inner =
      position === 0 ? command.commands?.find((subcommand) => nameOf(subcommand) === word) : undefined;
    if (inner === undefined) position++;
    else command = inner;
  }
  if (typed.startsWith('-')) return [...optionsOf(command)].map(([name, { about }]) => [name, about]);
  if (command.commands !== undefined && position === 0)
    return shown(command.commands).map((subcommand) => [nameOf(subcommand), subcommand.about]);
  return valuesOf(command.use.split(' ')[position + 1]?.replaceAll(/\W/g, ''), url);
}

/** The last word is the one at the cursor. Returns a line for each candidate: the word, a tab, and its meaning. */
export async function completions(catalog: Catalog, words: readonly string[]): Promise<string> {
  const typed = words.at(-1) ?? '';
  // Passes only plain words to the shell: collection and node names come from the server at the gateway's address, and
  // that server is not trusted.
  const fitting = (await candidates(catalog, words.slice(0, -1), typed)).filter(
    ([word]) => word.startsWith(typed) && /^[\w-]+$/.test(word),
  );
  return fitting.map((candidate) => `${candidate.join('\t')}\n`).join('');
}

/** Parses the arguments with commander, according to catalog.ts. Runs no command and prints nothing. */
import { Command as Parser, CommanderError, Option as ParsedOption } from 'commander';
import type { FrameOptions } from '#host/cli/cli.ts';
import { nameOf, type Catalog, type Command } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { commandHelp, flagsOf, helpHint, longOf, ownOptions, programHelp, shown } from './help.ts';
import { globalOptions, yes, type Option } from '#host/cli/options.ts';
import { closest } from '#host/cli/text.ts';

export interface Call {
  readonly kind: 'call';
  readonly command: Command;
  /** The words of the command's name. */
  readonly path: readonly string[];
  readonly given: FrameOptions & Readonly<Record<string, unknown>>;
}

export type Parsed = Call | { readonly kind: 'help'; readonly text: string } | { readonly kind: 'version' };

/** Throws a usage error if the arguments are wrong. */
export function parse(catalog: Catalog, args: readonly string[]): Parsed {
  const root: Command = { use: 'pgquorum', about: '', examples: [], commands: Object.values(catalog).flat() };
  const helpOf = (path: readonly string[], command: Command): string =>
    command === root ? programHelp(catalog) : commandHelp(path.slice(0, -1), command);
  let parsed: Parsed = { kind: 'version' };
  const add = (parser: Parser, command: Command, path: readonly string[]): void => {
    declare(parser, command, path);
    parser.configureHelp({
      formatHelp: () => {
        refuseUnknown(parser, command, path);
        return helpOf(path, command);
      },
    });
    parser.configureOutput({
      writeOut: (text) => void (text !== '\n' && (parsed = { kind: 'help', text })),
      outputError: () => undefined,
      getOutHasColors: () => true,
    });
    parser.action(() => {
      refuseUnknown(parser, command, path);
      // A user's command that pgquorum runs, such as a migration, must follow `--`. Otherwise one of its options could
      // be mistaken for an option of pgquorum.
      const words = /command\.{3}.$/.test(command.use) ? (parser.processedArgs.at(-1) as string[]) : [];
      if (words.length > 0 && args.at(-words.length - 1) !== '--')
        throw usageError('the command must follow --', helpHint(path));
      parsed = callOf(parser, command, path) ?? { kind: 'help', text: helpOf(path, command) };
    });
    // Only the commands that the arguments name are built, which saves time at each start.
    for (const subcommand of command.commands ?? [])
      if (args.includes(nameOf(subcommand)))
        add(parser.command(nameOf(subcommand)), subcommand, [...path, nameOf(subcommand)]);
  };
  const program = new Parser('pgquorum').enablePositionalOptions().version('');
  add(program, root, []);
  try {
    program.parse(args[0] === 'help' ? [...args.slice(1), '--help'] : args, { from: 'user' });
  } catch (cause) {
    if (!(cause instanceof CommanderError)) throw cause;
  }
  return parsed;
}

/** Every command accepts `--yes`, so that a script need not know which commands ask for confirmation. */
const optionsOf = (command: Command): (readonly [string, Option<unknown>])[] => [
  ...new Map([...Object.entries({ ...globalOptions, yes }), ...ownOptions(command)]),
];

function declare(parser: Parser, command: Command, path: readonly string[]): void {
  for (const word of command.use.split(' ').slice(1)) parser.argument(word);
  parser.allowExcessArguments(command.commands !== undefined);
  parser.exitOverride((cause) => {
    if (cause.exitCode === 0) throw cause;
    // Reports a misspelled command first. Its options are unknown too, but they are not the mistake.
    refuseUnknown(parser, command, path);
    // Other vector databases call the embedding "vector", so suggest our name.
    if (
      /^error: unknown option '--vector['=]/.test(cause.message) &&
      command.options?.['embedding'] !== undefined
    )
      throw usageError("unknown option '--vector'", `Did you mean --embedding? ${helpHint(path)}`);
    throw usageError(cause.message.replace(/^error: /, '').replace('\n', ' '), helpHint(path));
  });
  for (const [name, option] of optionsOf(command)) {
    const parsed = new ParsedOption(flagsOf([name, option]));
    // `--no-wait` is a flag of its own, not the opposite of `--wait`.
    parsed.negate = false;
    if (option.value !== undefined)
      parsed.argParser((text, before) => {
        try {
          return option.read(text, before);
        } catch (cause) {
          throw usageError(`${longOf(name)}: ${(cause as Error).message}`, helpHint(path));
        }
      });
    parser.addOption(parsed);
  }
}

function refuseUnknown(parser: Parser, command: Command, path: readonly string[]): void {
  const [word] = parser.args.slice(parser.registeredArguments.length);
  if (command.commands === undefined || word === undefined || word.startsWith('-')) return;
  const meant = closest(word, shown(command.commands).map(nameOf));
  const suggestion = meant === undefined ? '' : `Did you mean ${meant}? `;
  throw usageError(`there is no command ${[...path, word].join(' ')}`, `${suggestion}${helpHint(path)}`);
}

/** Returns undefined if the command only groups subcommands, and has no `run` of its own. */
function callOf(parser: Parser, command: Command, path: readonly string[]): Call | undefined {
  if (command.run === undefined) return undefined;
  const values = parser.optsWithGlobals();
  const options = optionsOf(command).map(([name, { fallback, isRequired }]) => {
    if (isRequired === true && values[name] === undefined)
      throw usageError(`${longOf(name)} is missing`, helpHint(path));
    return [name, values[name] ?? fallback];
  });
  const named = parser.registeredArguments.map((argument, at) => [argument.name(), parser.processedArgs[at]]);
  const commandArgs = Object.fromEntries([...options, ...named]) as Call['given'];
  if (command.serves === true && commandArgs.timeout !== undefined)
    throw usageError(`${path.join(' ')} runs until it is stopped, and takes no --timeout`, helpHint(path));
  return { kind: 'call', command, path, given: commandArgs };
}

/**
 * How a command is declared. Parsing, help, completion and docs/reference/commands.md follow from the declaration.
 *
 * Every file that declares commands is loaded at each start, so it may import only code that loads quickly: the files
 * of this folder, and types. `run` imports everything else when it needs it, with `await import(…)`.
 */
import type { Collection } from '../../client/index.ts';
import type { Cli } from './cli.ts';
import type { Given, Options } from './options.ts';

/** The type of an argument in `use`: `<a>` is a string, `[a]` is optional, and `<a...>` or `[a...]` is a list. */
type Argument<Word> = Word extends `<${infer Name}...>` | `[${infer Name}...]`
  ? Record<Name, string[]>
  : Word extends `<${infer Name}>`
    ? Record<Name, string>
    : Word extends `[${infer Name}]`
      ? Partial<Record<Name, string>>
      : unknown;
type Arguments<Use> = Use extends `${infer First} ${infer Rest}`
  ? Argument<First> & Arguments<Rest>
  : Argument<Use>;

export type NamedTable = Pick<Collection, 'name' | 'table'>;

interface Described {
  /**
   * The last word of the command's name, followed by its arguments: `drop <collection>`. Arguments that are named
   * `collection` or `node` get shell completion.
   */
  readonly use: string;
  /** One short line for lists of commands, without a full stop: `Drop a collection with its rows`. */
  readonly about: string;
  /** Further sentences for the command's own help. */
  readonly details?: string;
  /** The options, by their camelCase names: `dryRun` becomes `--dry-run`. */
  readonly options?: Options;
  /** Complete command lines, shown in the help. A test checks that they parse. */
  readonly examples: readonly string[];
  /** Set if the command calls `cli.confirm`. Its help then shows `--yes`. */
  readonly destroys?: boolean;
  /** Set if the command waits for a job with `cli.follow`. It then accepts `--no-wait`. */
  readonly startsJob?: boolean;
  /**
   * Set if the command is a server: it runs until a signal arrives, and then stops cleanly. Such a command has no
   * `--timeout`, and continues if nobody reads its output.
   */
  readonly serves?: boolean;
  /** The collections among which the name of a table is looked up, if they are not those of the cluster. */
  readonly collections?: (args: never, cli: Cli) => Promise<readonly NamedTable[]>;
  readonly hidden?: boolean;
  readonly commands?: readonly Command[];
}

export interface Command extends Described {
  /** Resolves with the exit code, or with nothing for 0. It reports a failure by throwing. */
  readonly run?: (given: never, cli: Cli) => Promise<number | void> | void;
}

export const command = <const Use extends string, Declared extends Options = Record<never, never>>(
  declared: Described & {
    readonly use: Use;
    readonly options?: Declared;
    readonly run: (given: Arguments<Use> & Given<Declared>, cli: Cli) => Promise<number | void> | void;
  },
): Command => declared;

/** Declares a command with subcommands. Without a subcommand, it runs `list` if it has one, or prints its help. */
export function group(use: string, about: string, commands: readonly Command[]): Command {
  const { options, run } = commands.find((subcommand) => subcommand.use === 'list') ?? {};
  const examples = commands.flatMap((subcommand) => subcommand.examples.slice(0, 1));
  return { use, about, commands, examples, options, run };
}

export const nameOf = ({ use }: Command): string => use.split(' ')[0]!;

/** Commands by the title of their section in the help. */
export type Catalog = Readonly<Record<string, readonly Command[]>>;

/** Adds subcommands to the group of this name, which the core declares in the same section. */
export const extension = (use: string, commands: readonly Command[]): Command => group(use, '', commands);

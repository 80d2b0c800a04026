/** The type of the commands of `pgquorum`. The program loads a command's file in commands/ when the user calls it. */
import { isPgquorumError } from '#core/platform/errors/error.ts';

/** Resolves with the exit code. */
export type RunCommand = (args: readonly string[]) => Promise<number>;

export interface Command {
  readonly name: string;
  /** One line for the list of commands. */
  readonly about: string;
  /** The arguments, for the command's own help. */
  readonly usage: string;
  readonly load: () => Promise<RunCommand>;
}

/** For commands without arguments. Prints a message and returns the exit code 2 if there are any. */
export function refuseArguments(command: string, args: readonly string[]): number | undefined {
  if (args.length === 0) return undefined;
  process.stderr.write(`pgquorum ${command} takes no arguments, but got ${args.join(' ')}\n`);
  return 2;
}

/** Returns what `parse` returns. If it throws, prints its message and returns null: the exit code is then 2. */
export function readArguments<T>(command: string, parse: () => T): T | null {
  try {
    return parse();
  } catch (cause) {
    const what = isPgquorumError(cause) ? cause.detail : (cause as Error).message;
    process.stderr.write(`pgquorum ${command}: ${what}\npgquorum help ${command} shows the arguments\n`);
    return null;
  }
}

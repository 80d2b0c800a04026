/** The `pgquorum` command. It parses the arguments, runs the command, reports a failure, and sets the exit code. */
import { debuglog } from 'node:util';
import { keepCompiledCode } from '#core/platform/compile-cache.ts';
import { packageVersion } from '#core/platform/config/project-root.ts';
import { isNodeNewEnough } from '#core/platform/node-version.ts';
import { clearTimer, setTimer, type Timer } from '#core/platform/runtime.ts';
import { CommandError, exitCodes, Finished } from '#host/cli/exit.ts';
import { explained, failureOf, printFailure } from '#host/cli/failure.ts';
import { helpHint } from './help.ts';
import type { Call } from './program.ts';
import { withCollectionNames } from './table-names.ts';
import { colored } from '#host/cli/terminal.ts';
import { durationText, jsonLine } from '#host/cli/text.ts';

/**
 * Ends this process when its parent does. scripts/run.mjs starts this program with an IPC channel, which closes if the
 * script is killed. A command that runs servers (`serves`) gets SIGTERM, so that it can stop them first.
 */
function endWithParent(serves: boolean): void {
  const end = (): void => void process.kill(process.pid, serves ? 'SIGTERM' : 'SIGKILL');
  if (process.send !== undefined && !process.connected) end();
  process.once('disconnect', end);
  process.channel?.unref();
}

/** Process 1 of a container ignores signals that have no listener, so this adds listeners that exit. */
function endOnSignalsAsFirstProcess(): void {
  if (process.pid !== 1) return;
  for (const [name, number] of [
    ['SIGINT', 2],
    ['SIGTERM', 15],
  ] as const)
    process.on(name, () => process.listenerCount(name) === 1 && process.exit(128 + number));
}

/**
 * Ends the process after an error that no command can catch. It is not an error if a reader such as `head` stops early.
 */
function endOnStrayErrors(isJson: boolean): void {
  const fail = (cause: unknown): void => {
    debuglog('pgquorum')('%O', cause);
    printFailure(failureOf(cause), isJson);
    process.exit(exitCodes.failed);
  };
  process.on('uncaughtException', fail);
  process.stdout.on('error', (cause: NodeJS.ErrnoException) => {
    if (cause.code === 'EPIPE') process.exit();
    fail(new CommandError('output_failed', `the output cannot be written: ${cause.message}`));
  });
  process.stderr.on('error', () => undefined);
}

async function run({ command, path, given }: Call): Promise<number> {
  endWithParent(command.serves === true);
  endOnSignalsAsFirstProcess();
  const { newCli } = await import('./settings.ts');
  const over = new AbortController();
  const cli = newCli(given, over.signal);
  const report = async (cause: unknown): Promise<number> => {
    debuglog('pgquorum')('%O', cause);
    const words = Object.values(given)
      .flat()
      .filter((argument) => typeof argument === 'string');
    const failure = await explained(cause, cli, words);
    const isBare = ['usage', 'invalid_request'].includes(failure.code) && failure.hint === '';
    printFailure(isBare ? { ...failure, hint: helpHint(path) } : failure, given.json);
    return failure.exitCode;
  };
  let timer: Timer | undefined;
  if (given.timeout !== undefined) {
    const detail = `not done after ${durationText(given.timeout)}`;
    const late = new CommandError('timeout', detail, { exitCode: exitCodes.notInTime });
    const giveUp = (): void => {
      over.abort(late);
      // Commands that connect to the databases directly ignore the abort signal, so force an exit after `graceMs`.
      timer = setTimer(() => void report(late).then((code) => process.exit(code)), cli.graceMs);
    };
    timer = setTimer(giveUp, given.timeout);
  }
  try {
    const args = await withCollectionNames(command, given, cli);
    return (await command.run!(args as never, cli)) ?? exitCodes.done;
  } catch (cause) {
    if (cause instanceof Finished) return exitCodes.done;
    clearTimer(timer);
    return await report(over.signal.aborted ? over.signal.reason : cause);
  } finally {
    clearTimer(timer);
  }
}

async function main(args: readonly string[]): Promise<number> {
  // The arguments after `--` belong to another program.
  const isJson = args.slice(0, args.includes('--') ? args.indexOf('--') : undefined).includes('--json');
  try {
    keepCompiledCode(process.env);
    const { catalog } = await import('./catalog.ts');
    if (args[0] === 'complete' && args[1] === '--') {
      process.stdout.write(await (await import('./completion.ts')).completions(catalog, args.slice(2)));
      return exitCodes.done;
    }
    const parsed = (await import('./program.ts')).parse(catalog, args);
    if (parsed.kind !== 'call' || parsed.command.serves !== true) endOnStrayErrors(isJson);
    if (parsed.kind === 'call') return await run(parsed);
    if (parsed.kind === 'help') process.stdout.write(`${colored(process.stdout, parsed.text)}\n`);
    else {
      const version = packageVersion();
      process.stdout.write(isJson ? jsonLine({ version }) : `pgquorum ${version}\n`);
    }
    return exitCodes.done;
  } catch (cause) {
    const failure = failureOf(cause);
    printFailure(failure, isJson);
    return failure.exitCode;
  }
}

if (isNodeNewEnough()) process.exitCode = await main(process.argv.slice(2));

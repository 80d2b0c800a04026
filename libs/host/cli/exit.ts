/** The ways in which a command ends. */

export const exitCodes = { done: 0, failed: 1, usage: 2, notInTime: 3 } as const;

/** Ends the command with a message, and with `hint` as the next step. */
export class CommandError extends Error {
  readonly code: string;
  readonly hint: string;
  readonly exitCode: number;
  /** Further fields for `--json`. */
  readonly more: Readonly<Record<string, unknown>>;

  constructor(
    code: string,
    detail: string,
    options: Partial<Pick<CommandError, 'hint' | 'exitCode' | 'more'>> = {},
  ) {
    super(detail);
    this.code = code;
    this.hint = options.hint ?? '';
    this.exitCode = options.exitCode ?? exitCodes.failed;
    this.more = options.more ?? {};
  }
}

/** An error for wrong arguments. Without `hint`, the user is pointed to the help of the command. */
export const usageError = (detail: string, hint?: string): CommandError =>
  new CommandError('usage', detail, { hint, exitCode: exitCodes.usage });

/** Ends the command early, with success. */
export class Finished extends Error {}

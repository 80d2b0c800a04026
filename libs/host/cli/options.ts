/** The kinds of options that a command can declare, each with the function that reads its value. */
import { readFileSync } from 'node:fs';
import { parseLossless, repetitionIn } from '#core/platform/requests/lossless-json.ts';
import { usageError } from './exit.ts';

export interface Option<Value> {
  readonly about: string;
  /** The name of the value in the help; flags have none. Values named `collection` or `node` get shell completion. */
  readonly value?: string;
  readonly choices?: readonly string[];
  readonly short?: string;
  readonly isRequired?: boolean;
  /** The value if the option is missing. */
  readonly fallback: Value;
  /**
   * Parses the value. Throws an error that says what to write instead. If the option is repeated, `before` is its value
   * so far.
   */
  read(text: string, before: unknown): Value;
}

export type Options = Readonly<Record<string, Option<unknown>>>;

/** The values of the options. */
export type Given<Declared extends Options> = {
  readonly [Name in keyof Declared]: Declared[Name] extends Option<infer Value> ? Value : never;
};

type Optional<Value> = Option<Value | undefined>;

export const option = <Value>(
  value: string,
  about: string,
  read: (text: string) => Value,
): Optional<Value> => ({
  about,
  value,
  read,
  fallback: undefined,
});

export const flag = (about: string): Option<boolean> => ({ about, fallback: false, read: () => true });

export const text = (value: string, about: string): Optional<string> =>
  option(value, about, (input) => input);

export const names = (about: string): Optional<string[]> =>
  option('a,b', about, (input) =>
    input
      .split(',')
      .map((name) => name.trim())
      .filter(Boolean),
  );

export function readInteger(input: string, min = 0, max = Number.MAX_SAFE_INTEGER): number {
  if (/^-?\d+$/.test(input) && Number(input) >= min && Number(input) <= max) return Number(input);
  throw new Error(`write a whole number from ${min}${max === Number.MAX_SAFE_INTEGER ? '' : ` to ${max}`}`);
}

export const integer = (about: string, min?: number, max?: number): Optional<number> =>
  option('n', about, (input) => readInteger(input, min, max));

export const decimal = (about: string): Optional<number> =>
  option('number', about, (input) => {
    if (input.trim() !== '' && Number.isFinite(Number(input))) return Number(input);
    throw new Error('write a number');
  });

export const choice = <const Value extends string>(
  about: string,
  choices: readonly Value[],
): Optional<Value> => ({
  ...option(choices.join('|'), about, (input) => {
    const found = choices.find((candidate) => candidate === input);
    if (found === undefined) throw new Error(`write one of ${choices.join(', ')}`);
    return found;
  }),
  choices,
});

export const unitsMs = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 } as const;

export function readDuration(input: string): number {
  const [, number, unit] = /^(\d+(?:\.\d+)?)(ms|[dhms])$/.exec(input) ?? [];
  if (unit === undefined) throw new Error('write a time such as 500ms, 30s, 5m, 6h or 7d');
  return Math.round(Number(number) * unitsMs[unit as keyof typeof unitsMs]);
}

/** An option for a duration such as `30s`. Its parsed value is in milliseconds. */
export const duration = (about: string): Optional<number> => option('time', about, readDuration);

/** Reads a file for `@file`, and standard input for `@-`. This keeps secrets out of the command line. */
export function readIndirect(input: string): string {
  if (!input.startsWith('@')) return input;
  try {
    return readFileSync(input === '@-' ? 0 : input.slice(1), 'utf8').trim();
  } catch (cause) {
    throw usageError(`the file ${input.slice(1)} cannot be read (${(cause as NodeJS.ErrnoException).code})`);
  }
}

function readJson(input: string): unknown {
  const content = readIndirect(input);
  let value: unknown;
  try {
    value = parseLossless(content);
  } catch (cause) {
    const advice = `put it in single quotes and its names in double quotes, as in '{"year": 2024}', or write @file`;
    throw new Error(`it is not JSON (${(cause as Error).message}); ${advice}`, { cause });
  }
  const repetition = repetitionIn(content);
  if (repetition !== null) throw new Error(repetition);
  return value;
}

/** Parses `name=value`, where the value may be `@file`. */
export function readPair(input: string): readonly [name: string, value: string] {
  const [, name, value] = /^([^=:/]+)=(.+)$/s.exec(input) ?? [];
  if (name === undefined || value === undefined)
    throw new Error("write the node's name, then =, then the value");
  return [name, readIndirect(value)];
}

/** An option whose value is JSON, or `@file`. Numbers keep all their digits. The gateway validates the content. */
export const json = <Value>(about: string): Optional<Value> => ({
  about,
  value: 'json',
  fallback: undefined,
  read: (input, before) => {
    // Refuses a repeated option. If the last of two filters silently won, a delete could match too many rows.
    if (before !== undefined) throw new Error('it is given twice; put everything into one');
    return readJson(input) as Value;
  },
});

export const required = <Value>(base: Optional<Value>): Option<Value> =>
  ({ ...base, isRequired: true }) as Option<Value>;

/** Gives an option a default. `defaultText` is the default as the user would type it. */
export const withDefault = <Value>(base: Optional<Value>, defaultText: string): Option<Value> =>
  ({
    ...base,
    about: `${base.about} (default: ${defaultText})`,
    fallback: base.read(defaultText, undefined),
  }) as Option<Value>;

/** Allows an option to be given several times. Its value is then a list. */
export const repeated = <Value>(base: Optional<Value>): Optional<Value[]> => ({
  ...base,
  about: `${base.about} (repeatable)`,
  fallback: undefined,
  read: (input, before) => [...((before as Value[] | undefined) ?? []), base.read(input, undefined)!],
});

export const consistency = choice('How many replicas must answer', ['one', 'quorum', 'all']);

/** The options of a command that writes. */
export const waitOptions = {
  consistency,
  copies: integer('Also wait until this many replicas have the write', 1),
  zones: integer('Also wait until the write is in this many zones', 1),
};
export const waitsOf = ({ consistency: level, copies, zones }: Partial<Given<typeof waitOptions>>) => ({
  consistency: level,
  copies,
  zones,
});

export const pageOptions = {
  limit: withDefault(integer('How many', 1, 1000), '20'),
  cursor: text('cursor', 'Continue an earlier list'),
};

/** The options that every command accepts. */
export const globalOptions = {
  json: flag('Print JSON: results to standard output, errors to standard error'),
  url: text('url', 'The gateway (default: PGQUORUM_URL, or the cluster that runs here)'),
  apiKey: option('key', 'The key for the gateway, or @file (default: PGQUORUM_API_KEY)', readIndirect),
  tenant: text('name', 'Act as this tenant: use only its rows, by their plain ids'),
  timeout: duration('Give up after this time, with the exit code 3'),
};

export const yes = { ...flag('Do not ask before destroying'), short: 'y' };
export const noWait = flag('Print the id of the job, and do not wait for its end');

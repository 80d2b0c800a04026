/**
 * Reads scenario files: text files with commands and what they must print, in the format of Go's datadriven package.
 *
 *   # a comment
 *   command argument key=value key=(value, value)
 *   optional input
 *   ----
 *   expected output, up to the next empty line
 *
 * Output that has empty lines itself stands between double lines of `----`.
 */

export interface Argument {
  readonly key: string;
  readonly values: readonly string[];
}

export interface Command {
  /** The line on which the command begins, counted from 1. */
  readonly line: number;
  readonly name: string;
  readonly args: readonly Argument[];
  readonly input: string;
  readonly expected: string;
}

const separator = '----';

export function parseScenario(text: string): Command[] {
  const lines = text.split('\n');
  const commands: Command[] = [];
  let at = 0;
  const takeUntil = (isEnd: (line: string, at: number) => boolean): string[] => {
    const start = at;
    while (at < lines.length && !isEnd(lines[at]!, at)) at += 1;
    const taken = lines.slice(start, at);
    at += 1;
    return taken;
  };

  while (at < lines.length) {
    const line = at + 1;
    let directive = lines[at]!.trim();
    at += 1;
    if (directive === '' || directive.startsWith('#')) continue;
    while (directive.endsWith('\\') && at < lines.length) {
      directive = `${directive.slice(0, -1)} ${lines[at]!.trim()}`;
      at += 1;
    }
    const [, name, rest] = /^(\S+)(.*)$/.exec(directive)!;
    // `subtest` only groups commands.
    if (name === 'subtest') continue;
    const input = takeUntil((lineText) => lineText === separator).join('\n');
    const isDouble = lines[at] === separator;
    if (isDouble) at += 1;
    const output = takeUntil((lineText, where) =>
      isDouble ? lineText === separator && lines[where + 1] === separator : lineText.trim() === '',
    );
    if (isDouble) at += 1;
    commands.push({
      line,
      name: name!,
      args: parseArguments(rest!),
      input: input.trim(),
      expected: output.join('\n'),
    });
  }
  return commands;
}

function parseArguments(text: string): Argument[] {
  const args: Argument[] = [];
  let rest = text.trim();
  while (rest !== '') {
    const [key, equals] = /^[^ =]+(=?)/.exec(rest) ?? [];
    if (key === undefined) throw new Error(`cannot read the arguments "${text}"`);
    rest = rest.slice(key.length);
    const list = equals === '=' && rest.startsWith('(') ? listAt(rest) : undefined;
    const single = equals === '=' ? /^[^ ]*/.exec(rest)![0] : '';
    const values = list ?? (equals === '=' ? [single] : []);
    args.push({ key: key.replace(/=$/, ''), values: values.map((value) => value.trimStart()) });
    rest = rest.slice(list === undefined ? single.length : list.join(',').length + 2).trim();
  }
  return args;
}

/** Splits `(a, (b, c)) …` at the commas that are in no inner parentheses. */
function listAt(text: string): string[] {
  const values = [''];
  let depth = 1;
  for (const sign of text.slice(1)) {
    if (sign === '(') depth += 1;
    if (sign === ')') depth -= 1;
    if (depth === 0) return values;
    if (sign === ',' && depth === 1) values.push('');
    else values[values.length - 1] += sign;
  }
  throw new Error(`a parenthesis is not closed: ${text}`);
}

export const numberOf = (text: string | undefined): number => {
  if (text === undefined || !/^\d+$/.test(text)) throw new Error(`${text ?? 'nothing'} is not a number`);
  return Number(text);
};

export const booleanOf = (text: string | undefined): boolean => {
  if (/^(1|t|true)$/i.test(text ?? '')) return true;
  if (/^(0|f|false)$/i.test(text ?? '')) return false;
  throw new Error(`${text ?? 'nothing'} is neither true nor false`);
};

/** Log lines are not compared, because each library words them differently. */
const logLine = /^\s*(DEBUG|INFO|WARN|ERROR|FATAL) /;

/** Returns the output as it is compared. Commands that print nothing else say "ok". */
export function comparable(output: string): string {
  const lines = output.split('\n').filter((line) => !logLine.test(line));
  return lines.join('\n').trimEnd() || 'ok';
}

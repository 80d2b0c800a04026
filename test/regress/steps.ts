/** Splits a script for psql into its statements and commands, so that each can be played and judged alone. Pure. */

export interface Step {
  /** Where the step begins in its file. */
  readonly line: number;
  readonly text: string;
  /** Only statements are judged. A `command` is one of psql, and `setup` prepares what the file expects to find. */
  readonly kind: 'statement' | 'command' | 'setup';
  /** The lines that `copy … from stdin` reads, with their end marker. */
  readonly input?: string;
}

const tokens = new RegExp(
  [
    /--.*/,
    /\/\*/,
    /[eE]'(?:[^'\\]|\\[^]|'')*'/,
    /'[^']*'|"[^"]*"/,
    /(?<tag>\$(?:[\p{L}_][\p{L}\w]*)?\$)[^]*?\k<tag>/u,
    // psql sends `\;` as a semicolon that does not end the query. Any other backslash begins a command.
    /\\[;:]|\\.*/,
    /[\p{L}\w][\p{L}\w$]*|[^]/u,
  ]
    .map(({ source }) => source)
    .join('|'),
  'uy',
);
const sendsQuery = /^\\(g|crosstabview|parse|bind.*\\g)/;
const readsInput = /(?:^\\?|\\;\s*)copy\b[^;]*?\bfrom\s+std(?:in|out)\b/gi;
const definesRoutine = /^create\s+(or\s+replace\s+)?(function|procedure)\b/i;

class Reader {
  #at = 0;
  readonly #script: string;
  #line = 1;
  #countedTo = 0;

  constructor(script: string) {
    this.#script = script;
  }

  get line(): number {
    for (; this.#countedTo < this.#at; this.#countedTo++)
      if (this.#script[this.#countedTo] === '\n') this.#line++;
    return this.#line;
  }

  /** Reads what a sticky pattern matches at this place. */
  take(pattern: RegExp): string | undefined {
    pattern.lastIndex = this.#at;
    const found = pattern.exec(this.#script)?.[0];
    this.#at += found?.length ?? 0;
    return found;
  }

  /** A comment becomes a space. Undefined at the end of the script. */
  token(): string | undefined {
    const token = this.take(tokens);
    if (token !== '/*') return token?.startsWith('--') ? ' ' : token;
    for (let depth = 1; depth > 0;) depth += this.take(/[^]*?(\/\*|\*\/|$)/y)!.endsWith('/*') ? 1 : -1;
    return ' ';
  }
}

export function split(script: string): Step[] {
  const reader = new Reader(script);
  const steps: Step[] = [];
  for (;;) {
    const { line } = reader;
    const first = reader.token();
    if (first === undefined) return steps;
    if (/^[\s;]$/.test(first)) continue;
    const isCommand = first.startsWith('\\') && !/^\\copy\b/i.test(first) && !sendsQuery.test(first);
    let text = first.startsWith('\\') ? first : readStatement(reader, first);
    // The branches of a condition stay together, because psql wants them in one file.
    if (/^\\if\b/.test(first)) text += reader.take(/[^]*?\\endif/y) ?? '';
    const input = [...text.matchAll(readsInput)].map(() => readInput(reader)).join('');
    steps.push({ line, text, kind: isCommand ? 'command' : 'statement', ...(input !== '' && { input }) });
  }
}

/** A semicolon ends the statement, unless it is in parentheses or in the body of `begin atomic`. */
function readStatement(reader: Reader, first: string): string {
  let text = '';
  let parentheses = 0;
  let blocks = 0;
  for (let token: string | undefined = first; token !== undefined; token = reader.token()) {
    text += token;
    if (token === '(') parentheses++;
    if (token === ')' && parentheses > 0) parentheses--;
    if (parentheses === 0 && /^(begin|case|end)$/i.test(token) && definesRoutine.test(text))
      blocks += /^end$/i.test(token) ? -1 : 1;
    if (sendsQuery.test(token) || (token === ';' && parentheses === 0 && blocks <= 0)) break;
  }
  return text;
}

/** A `copy` that is meant to fail may have no input. Then a further statement comes before any end marker. */
function readInput(reader: Reader): string {
  const lines = reader.take(/.*\n(?:(?!(?:copy|select|create|drop)\b.*;).*\n)*?\\\.$/imy);
  return `${lines?.slice(lines.indexOf('\n') + 1) ?? '\\.'}\n`;
}

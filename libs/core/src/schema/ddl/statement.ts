/**
 * Parses the statements that may run on all nodes. It finds out what a statement does and to which table, without a
 * full SQL parser. Each statement is put together again with the full name of the table, so that neither the search
 * path nor a second statement can change what it does. The changes that it makes to the table are checked after it has
 * run on a copy (rules.ts). Pure.
 */
import { quoteName } from '../../postgres/identifier.ts';
import { refused, tokensOf, type Token } from './tokens.ts';

export interface RelationName {
  readonly schema: string | null;
  readonly name: string;
}

export type DdlStatement =
  | {
      readonly kind: 'alter';
      readonly table: RelationName;
      /** The text after the name of the table. */
      readonly actions: string;
      /**
       * The statement only adds columns or removes restrictions. Changes that are still on their way can be applied
       * after it.
       */
      readonly additive: boolean;
    }
  | {
      readonly kind: 'create-index';
      readonly table: RelationName;
      readonly index: string;
      readonly unique: boolean;
      readonly ifNotExists: boolean;
      readonly definition: string;
    }
  | { readonly kind: 'drop-index'; readonly index: RelationName; readonly ifExists: boolean };

export const statementBytesMax = 20_000;
const offered = 'alter table, create index and drop index can be run on all nodes';

export function parseDdl(text: string): DdlStatement {
  if (Buffer.byteLength(text) > statementBytesMax)
    throw refused(`the statement is longer than ${statementBytesMax} bytes`);
  if (text.includes('\0')) throw refused('the statement contains the character NUL');
  const reader = new Reader(text);
  if (reader.words('alter', 'table')) return parseAlter(reader);
  if (reader.words('create', 'index')) return parseCreate(reader, false);
  if (reader.words('create', 'unique', 'index')) return parseCreate(reader, true);
  if (reader.words('drop', 'index')) return parseDrop(reader);
  throw refused(offered);
}

export const alterSql = (statement: DdlStatement & { kind: 'alter' }, table: string): string =>
  `alter table ${table} ${statement.actions}`;

/** The columns whose type the statement changes with an expression: `alter [column] name type … using …`. */
export const convertedBy = ({ actions }: DdlStatement & { kind: 'alter' }): string[] =>
  split(tokensOf(actions))
    .filter((tokens) => isWord(tokens[0], 'alter') && tokens.some((token) => isWord(token, 'using')))
    .map((tokens) => tokens[isWord(tokens[1], 'column') ? 2 : 1]!.value);

/** Whether the statement only validates constraints. Users can read and write meanwhile. */
export const onlyValidates = ({ actions }: DdlStatement & { kind: 'alter' }): boolean =>
  split(tokensOf(actions)).every((tokens) => isWord(tokens[0], 'validate'));

export const createIndexSql = (
  { unique, index, definition }: DdlStatement & { kind: 'create-index' },
  table: string,
): string => `create ${unique ? 'unique ' : ''}index ${quoteName(index)} on ${table} ${definition}`;

class Reader {
  readonly tokens: readonly Token[];
  readonly #text: string;
  #at = 0;

  constructor(text: string) {
    this.#text = text;
    const tokens = tokensOf(text);
    while (tokens.at(-1)?.value === ';' && tokens.at(-1)?.kind === 'sign') tokens.pop();
    if (tokens.some(({ kind, value }) => kind === 'sign' && value === ';'))
      throw refused('send one statement at a time');
    this.tokens = tokens;
  }

  /** If these words come next, skips them and returns true. */
  words(...values: readonly string[]): boolean {
    const follows = values.every((value, at) => isWord(this.tokens[this.#at + at], value));
    if (follows) this.#at += values.length;
    return follows;
  }

  name(what: string): string {
    const token = this.tokens[this.#at];
    if (token === undefined || (token.kind !== 'word' && token.kind !== 'name'))
      throw refused(`the statement has no ${what}`);
    this.#at += 1;
    return token.value;
  }

  relation(what: string): RelationName {
    const first = this.name(what);
    if (!this.sign('.')) return { schema: null, name: first };
    return { schema: first, name: this.name(what) };
  }

  sign(value: string): boolean {
    const token = this.tokens[this.#at];
    const follows = token?.kind === 'sign' && token.value === value;
    if (follows) this.#at += 1;
    return follows;
  }

  /** Returns the rest of the statement as it was written. */
  rest(): { readonly text: string; readonly tokens: readonly Token[] } {
    const tokens = this.tokens.slice(this.#at);
    if (tokens.length === 0) throw refused('the statement has no action');
    return { text: this.#text.slice(tokens[0]!.start, tokens.at(-1)!.end), tokens };
  }

  get ended(): boolean {
    return this.#at === this.tokens.length;
  }
}

const isWord = (token: Token | undefined, value: string): boolean =>
  token?.kind === 'word' && token.value === value;

function parseAlter(reader: Reader): DdlStatement {
  reader.words('if', 'exists');
  reader.words('only');
  const table = reader.relation('table');
  reader.sign('*');
  const { text, tokens } = reader.rest();
  const actions = split(tokens).map(actionOf);
  if (actions.length > 1 && actions.some(({ alone }) => alone))
    throw refused('rename must be the only action of a statement');
  return { kind: 'alter', table, actions: text, additive: actions.every(({ additive }) => additive) };
}

/** Splits at commas outside of parentheses. */
function split(tokens: readonly Token[]): Token[][] {
  const parts: Token[][] = [[]];
  for (const token of tokens) {
    if (token.kind === 'sign' && token.value === ',' && token.depth === 0) parts.push([]);
    else parts.at(-1)!.push(token);
  }
  return parts;
}

interface Action {
  readonly additive: boolean;
  readonly alone: boolean;
}

const some: Action = { additive: false, alone: false };
const loosens: Action = { additive: true, alone: false };

/**
 * All other actions (owner, schema, triggers, row-level security, replica identity, partitions…) are refused, because
 * they are not meant for all nodes at once.
 */
function actionOf(tokens: readonly Token[]): Action {
  const words = tokens.map((token) => (token.kind === 'word' ? token.value : ''));
  const [first = '', second = ''] = words;
  switch (first) {
    case 'add':
      return addAction(words);
    case 'drop':
      return some;
    case 'validate':
      if (second === 'constraint') return loosens;
      break;
    case 'set':
    case 'reset':
      if (tokens[1]?.value === '(') return loosens;
      break;
    case 'rename': {
      const names = second === 'column' ? tokens.slice(2) : tokens.slice(1);
      if (names.length === 3 && isWord(names[1], 'to')) return { additive: false, alone: true };
      break;
    }
    case 'alter':
      return alterColumnAction(words, second === 'column' ? 3 : 2);
  }
  throw refused(`${['alter table …', first, second].join(' ').trim()} cannot be run on all nodes`);
}

function addAction(words: readonly string[]): Action {
  const constraint = words[1] === 'constraint' ? words[3] : words[1];
  if (constraint === 'check' && words[1] !== 'column') return some;
  if (words[1] === 'constraint' || ['primary', 'unique', 'foreign', 'exclude'].includes(words[1] ?? ''))
    throw refused(
      'only check constraints are supported: a unique or foreign key constraint that holds on one node may not ' +
        'hold on the others',
    );
  return loosens;
}

function alterColumnAction(words: readonly string[], at: number): Action {
  const what = words.slice(at, at + 3).join(' ');
  if (/^(type|set data type)\b/.test(what) || /^set not null$/.test(what)) return some;
  if (/^(drop not null|set default|drop default|set statistics|set storage|set compression)\b/.test(what))
    return loosens;
  throw refused(
    'only the type, default, not null, statistics, storage and compression of a column can be altered',
  );
}

function parseCreate(reader: Reader, unique: boolean): DdlStatement {
  reader.words('concurrently');
  const ifNotExists = reader.words('if', 'not', 'exists');
  if (reader.words('on')) throw refused('the index needs a name, so that it has the same name on all nodes');
  const index = reader.name('name of an index');
  if (!reader.words('on')) throw refused('write the name of the index without a schema, followed by on');
  reader.words('only');
  const table = reader.relation('table');
  const { text } = reader.rest();
  return { kind: 'create-index', table, index, unique, ifNotExists, definition: text };
}

function parseDrop(reader: Reader): DdlStatement {
  reader.words('concurrently');
  const ifExists = reader.words('if', 'exists');
  const index = reader.relation('name of an index');
  reader.words('restrict');
  if (!reader.ended) throw refused('drop one index at a time, without cascade');
  return { kind: 'drop-index', index, ifExists };
}

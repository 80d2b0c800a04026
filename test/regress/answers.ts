/** Reads the answer of a statement, and classifies its difference from the answer of a plain Postgres. Pure. */
import type { Step } from './steps.ts';

export interface Message {
  readonly severity: string;
  /** The SQLSTATE. Empty for an error of psql itself. */
  readonly code: string;
  readonly text: string;
  readonly detail?: string | undefined;
  readonly hint?: string | undefined;
  readonly context?: string | undefined;
  /** The function of the server that has sent the message. The gateway names none. */
  readonly routine?: string | undefined;
}

export interface Answer {
  /** The rows and the command tag. */
  readonly rows: string;
  readonly error?: Message | undefined;
  readonly notices: readonly Message[];
}

/** Reads what psql prints with `VERBOSITY=verbose` for an included file. */
export function answerOf(rows: string, printed: string): Answer {
  const messages = printed.split(/^psql:(?:step:\d+:)? /m).flatMap((block) => {
    const [, severity, code = '', text] = /^(\w+): +(?:([0-9A-Z]{5}): )?(.*)/.exec(block) ?? [];
    if (severity === undefined) return [];
    const field = (name: string): string | undefined =>
      new RegExp(`^${name}:  ([^]*?)\\n(?=[A-Z ]+:  |$(?![^]))`, 'm').exec(block)?.[1];
    const fields = { detail: field('DETAIL'), hint: field('HINT'), context: field('CONTEXT') };
    return { severity, code, text: text!, ...fields, routine: field('LOCATION')?.split(',')[0] };
  });
  // After a `copy` has failed, psql takes its input for statements. Only the first error is the answer.
  const error = messages.find(({ severity }) => /^(error|fatal|panic)$/i.test(severity));
  return {
    rows,
    error,
    notices: messages.filter(({ severity }) => /^(INFO|NOTICE|WARNING)$/.test(severity)),
  };
}

/** Whether the message comes from the gateway, or from a function of pgquorum. */
export const isOurs = ({ code, text, hint = '', context = '', routine }: Message): boolean =>
  code.startsWith('PQ') ||
  (code !== '' && routine === undefined) ||
  /\bpgquorum(_ddl)?\./.test(context) ||
  (routine === 'exec_stmt_raise' && /\bpgquorum\b/.test(`${text} ${hint}`));

/** A refusal is raised on purpose. Any other error in our functions is one of Postgres about our own SQL. */
const isRefusal = (error: Message): boolean =>
  isOurs(error) && (error.routine === undefined || error.routine === 'exec_stmt_raise');

/** Without `order by`, the order of rows follows from the plan. Each session has another temporary schema. */
const comparable = (text: string): string =>
  text
    .replaceAll(/\bpg_(toast_)?temp_\d+/g, 'pg_temp')
    .split('\n')
    .toSorted()
    .join('\n');

const noticesOf = ({ notices }: Answer): string =>
  comparable(notices.flatMap((notice) => (isOurs(notice) ? [] : notice.text)).join('\n'));

const hasSameRows = (a: Answer, b: Answer): boolean =>
  a.rows === b.rows || comparable(a.rows) === comparable(b.rows);

function isSame(a: Answer, b: Answer): boolean {
  if (a.error !== undefined || b.error !== undefined) return a.error?.code === b.error?.code;
  return hasSameRows(a, b) && noticesOf(a) === noticesOf(b);
}

/** The classes, and what each means for the share of equal statements. */
export const classes = {
  equal: { counts: 'equal', meaning: 'the same rows, command tag and notices' },
  refused: { counts: 'unequal', meaning: 'pgquorum has refused the statement' },
  'follows a refusal': {
    counts: 'unequal',
    meaning: 'Postgres answers the same if the refused statements fail',
  },
  unanswered: { counts: 'unequal', meaning: 'replication had stopped, and the statement did not end' },
  'internal error': { counts: 'unequal', meaning: 'the SQL of pgquorum itself has failed' },
  'another error': { counts: 'unequal', meaning: 'fails only through the port, with an error of Postgres' },
  'no error': { counts: 'unequal', meaning: 'fails only on the plain Postgres' },
  catalog: {
    counts: 'unequal',
    meaning: 'reads catalogs or statistics, which also show the objects of pgquorum',
  },
  'other notices': { counts: 'unequal', meaning: 'the same rows, but other notices of Postgres' },
  'other rows': { counts: 'unequal', meaning: 'any other difference' },
  'sequence step': { counts: 'not', meaning: 'Postgres answers the same if its sequences have our step' },
  locks: { counts: 'not', meaning: 'reads `pg_locks`, or a view on it' },
  plan: { counts: 'not', meaning: 'shows a plan' },
  varies: { counts: 'not', meaning: 'each run on the plain Postgres has another answer too' },
  'needs rights': { counts: 'not', meaning: 'fails on both sides, because an owner lacks the right' },
  'fails on both': { counts: 'not', meaning: 'fails on both sides for another reason, mostly on purpose' },
} as const;
export type Class = keyof typeof classes;

export interface Answers {
  readonly port: Answer;
  readonly plain: Answer;
  /** The answer of a plain Postgres on which the statements fail that have failed in pgquorum's code. */
  readonly refusing: () => Promise<Answer>;
  /** The same, and its sequences also have our step. */
  readonly stepping: () => Promise<Answer>;
}

export async function classOf({ text }: Step, { port, plain, ...replays }: Answers): Promise<Class> {
  if (port.error !== undefined && plain.error !== undefined)
    return plain.error.code === '42501' ? 'needs rights' : 'fails on both';
  if (isSame(port, plain)) return 'equal';
  if (port.error !== undefined && isOurs(port.error))
    return isRefusal(port.error) ? 'refused' : 'internal error';
  const succeeds = port.error === undefined && plain.error === undefined;
  // Some files call `explain` through functions that have the word in their names.
  if (succeeds && /^explain\b|\bexplain_\w+\(|_explain\w*\(/i.test(text)) return 'plan';
  const refusing = await replays.refusing();
  if (isSame(port, refusing)) return 'follows a refusal';
  const stepping = await replays.stepping();
  if (isSame(port, stepping)) return isSame(plain, refusing) ? 'sequence step' : 'follows a refusal';
  if (!succeeds) return port.error === undefined ? 'no error' : 'another error';
  if (!isSame(plain, refusing) && !isSame(refusing, stepping) && !isSame(plain, stepping)) return 'varies';
  if (/\w_locks\b/i.test(text)) return 'locks';
  if (hasSameRows(port, plain)) return 'other notices';
  return /\b(pg_[a-z]\w+|information_schema)\b/i.test(text) ? 'catalog' : 'other rows';
}

/** A function that raises an error has one line of context. A trigger that calls it with `perform` adds two. */
const contextLinesMax = 3;

/** The lines after the last one that names pgquorum are calls of the application, as in any error. */
const ownLinesOf = (context: string): number =>
  context.split('\n').findLastIndex((line) => line.includes('pgquorum')) + 1;

/** Lists the flaws in the form of a refusal. */
export const flawsOf = ({ hint, context = '' }: Message): ('no hint' | 'long context')[] => [
  ...(hint === undefined ? (['no hint'] as const) : []),
  ...(ownLinesOf(context) > contextLinesMax ? (['long context'] as const) : []),
];

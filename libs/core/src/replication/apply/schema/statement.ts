/**
 * Finds the one statement of a schema change in the text that its client has sent. That text may have many statements,
 * and those that write rows must not run again: their rows are replicated separately.
 */
import type * as LibPgQuery from 'libpg-query';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { quoteName } from '../../../postgres/identifier.ts';

/** See the comments on pgquorum.schema_change. */
export interface StatementPlace {
  readonly tag: string;
  readonly query: string;
  readonly nested: boolean;
  readonly ordinal: number;
  readonly index?: { readonly name: string } | null;
}

type Parser = typeof LibPgQuery;

/** The kinds of statements that never fire an event trigger themselves, or that pgquorum's event triggers ignore. */
const silentKinds = new Set(
  `Insert Update Delete Merge Transaction VariableSet VariableShow Do Call Lock Truncate Copy Vacuum Explain Prepare
  Execute Deallocate DeclareCursor Fetch ClosePortal Notify Listen Unlisten ConstraintsSet Discard Load CheckPoint
  Cluster CreateRole AlterRole AlterRoleSet DropRole GrantRole ReassignOwned Createdb Dropdb AlterDatabase
  AlterDatabaseSet AlterDatabaseRefreshColl AlterSystem CreateTableSpace DropTableSpace AlterTableSpaceOptions
  CreateEventTrig AlterEventTrig Reindex`
    .split(/\s+/)
    .map((kind) => `${kind}Stmt`),
);
/** Statements about these objects do not fire an event trigger either. */
const silentObjects = /^OBJECT_(DATABASE|ROLE|TABLESPACE|EVENT_TRIGGER|PARAMETER_ACL)$/;

function fires({ stmt }: LibPgQuery.RawStmt): boolean {
  const [kind, fields] = Object.entries(stmt!)[0] as [string, Record<string, unknown>];
  if (kind === 'SelectStmt') return fields['intoClause'] !== undefined;
  const object = fields['objtype'] ?? fields['objectType'] ?? fields['renameType'] ?? fields['removeType'];
  return !silentKinds.has(kind) && !silentObjects.test(String(object));
}

/** Caches the last parsed script: its statements arrive one after the other, each with the text of the whole script. */
let last: { readonly query: string; readonly statements: readonly string[] } | null = null;

function firingStatements(parser: Parser, query: string): readonly string[] {
  if (last?.query === query) return last.statements;
  const bytes = Buffer.from(query);
  const statements = (parser.parseSync(query).stmts ?? [])
    .filter(fires)
    .map(({ stmt_location: start = 0, stmt_len: length }) =>
      bytes.toString('utf8', start, length === undefined ? bytes.length : start + length).trim(),
    );
  last = { query, statements };
  return statements;
}

/**
 * The error context of Postgres shows a nested statement in double quotes, and does not escape the quotes inside it. So
 * each double quote at the end of a line may end the statement. The statement ends at the first such quote up to which
 * the text parses; earlier quotes are inside a string.
 */
function nestedStatements(parser: Parser, context: string): readonly string[] {
  for (const { index } of context.matchAll(/"(?=\n|$)/g))
    try {
      return firingStatements(parser, context.slice(0, index));
    } catch (cause) {
      if (!(cause instanceof parser.SqlError)) throw cause;
    }
  return [];
}

export interface Statement {
  /** The statement for a transaction, so without `concurrently`. */
  readonly text: string;
  /** The statement with `concurrently`, if the client has written that. */
  readonly concurrent?: string;
  /** For a materialized view: the statement that does not run its query. */
  readonly withoutRows?: string;
}

/** Returns the statement of a schema change, adapted for other nodes. */
export async function findStatement(place: StatementPlace): Promise<Statement> {
  const { tag, query, nested, ordinal } = place;
  const parser = await import('libpg-query');
  await parser.loadModule();
  const statements = nested ? nestedStatements(parser, query) : firingStatements(parser, query);
  const repeats = nested || statements.length === 1;
  const statement = statements[repeats ? (ordinal - 1) % statements.length : ordinal - 1];
  const words = parser.scanSync(statement ?? ';').tokens.filter(({ keywordKind }) => keywordKind > 0);
  if (statement === undefined || words[0]?.text.toUpperCase() !== tag.split(' ')[0])
    throw new PgquorumError('schema_drift', `its text has no ${tag} as statement ${ordinal}`);
  if (['CREATE INDEX', 'DROP INDEX'].includes(tag)) return indexStatement(parser, statement, place);
  if (tag.startsWith('DROP ')) return dropStatement(parser, statement, tag);
  return tag === 'CREATE MATERIALIZED VIEW' ? viewStatement(parser, statement) : { text: statement };
}

const tokensOf = (parser: Parser, statement: string): LibPgQuery.ScanToken[] =>
  parser.scanSync(statement).tokens.filter(({ text }) => !/^(--|\/\*)/.test(text));

/** The origin may have had the object alone: `explain analyze create table … as` fires no event trigger. */
function dropStatement(parser: Parser, statement: string, tag: string): Statement {
  const [first, second] = tokensOf(parser, statement).slice(tag.split(' ').length);
  if (`${first?.text} ${second?.text}`.toLowerCase() === 'if exists') return { text: statement };
  return { text: `${tag.toLowerCase()} if exists ${Buffer.from(statement).toString('utf8', first!.start)}` };
}

function viewStatement(parser: Parser, statement: string): Statement {
  const tokens = tokensOf(parser, statement);
  const ending = tokens.slice(-3).map(({ text }) => text.toLowerCase());
  if (ending.join(' ') === 'with no data') return { text: statement };
  const last = tokens.at(ending.slice(1).join(' ') === 'with data' ? -3 : -1)!;
  return {
    text: statement,
    withoutRows: `${Buffer.from(statement).toString('utf8', 0, last.end)} with no data`,
  };
}

/**
 * A failed concurrent build leaves an index on one node only. So `drop index` gets `if exists`. And `create index` gets
 * the name that the index has at its origin, because Postgres might choose another name here.
 */
function indexStatement(parser: Parser, statement: string, { tag, index }: StatementPlace): Statement {
  const tokens = tokensOf(parser, statement);
  const words = tokens.map(({ text }) => text.toLowerCase());
  const afterIndex = words.indexOf('index') + 1;
  const isConcurrent = words[afterIndex] === 'concurrently';
  const next = afterIndex + Number(isConcurrent);
  const head = words.slice(0, afterIndex).join(' ');
  let tail = Buffer.from(statement).toString('utf8', tokens[next]!.start);
  if (tag === 'DROP INDEX' && words[next + 1] !== 'exists') tail = `if exists ${tail}`;
  if (index != null && words[next] === 'on') tail = `${quoteName(index.name)} ${tail}`;
  return { text: `${head} ${tail}`, ...(isConcurrent && { concurrent: `${head} concurrently ${tail}` }) };
}

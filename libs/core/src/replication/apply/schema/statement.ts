/**
 * Finds the one statement of a schema change in the text that its client has sent. That text may have many statements,
 * and those that write rows must not run again: their rows are replicated separately.
 */
import type * as LibPgQuery from 'libpg-query';
import { PgquorumError } from '../../../platform/errors/error.ts';

/** See the comments on pgquorum.schema_change. */
export interface StatementPlace {
  readonly tag: string;
  readonly query: string;
  readonly nested: boolean;
  readonly ordinal: number;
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

/**
 * Returns the statement of a schema change, adapted for other nodes. `concurrently` is removed, because the statement
 * must run in a transaction. `drop index` gets `if exists`, because a failed concurrent build leaves an index that only
 * the schema node has.
 */
export async function findStatement({ tag, query, nested, ordinal }: StatementPlace): Promise<string> {
  const parser = await import('libpg-query');
  await parser.loadModule();
  const statements = nested ? nestedStatements(parser, query) : firingStatements(parser, query);
  const repeats = nested || statements.length === 1;
  const statement = statements[repeats ? (ordinal - 1) % statements.length : ordinal - 1];
  const words = parser.scanSync(statement ?? ';').tokens.filter(({ keywordKind }) => keywordKind > 0);
  if (statement === undefined || words[0]?.text.toUpperCase() !== tag.split(' ')[0])
    throw new PgquorumError('schema_drift', `its text has no ${tag} as statement ${ordinal}`);
  if (tag === 'DROP INDEX') {
    const [, , ...rest] = parser.scanSync(statement).tokens.filter(({ text }) => !/^(--|\/\*)/.test(text));
    const name = rest.find(({ text }) => !/^(concurrently|if|exists)$/i.test(text))!;
    return `${tag} IF EXISTS ${Buffer.from(statement).toString('utf8', name.start)}`;
  }
  const word = words.find(
    ({ text }, at) => /^concurrently$/i.test(text) && /^index$/i.test(words[at - 1]?.text ?? ''),
  );
  if (word === undefined) return statement;
  const bytes = Buffer.from(statement);
  return bytes.toString('utf8', 0, word.start) + bytes.toString('utf8', word.end).trimStart();
}

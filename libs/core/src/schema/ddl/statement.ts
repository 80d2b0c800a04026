/**
 * Reads the statements that may run on all nodes, with the parser of Postgres. Each statement is put together again
 * with the full name of the table, so that neither the search path nor a second statement can change what it does. The
 * changes that it makes to the table are checked after it has run on a copy (rules.ts).
 */
import type * as Parser from 'libpg-query';
import { quoteName, quoteTable, type TableName } from '../../postgres/identifier.ts';
import { refused } from './rules.ts';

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
       * The statement only adds columns or removes restrictions. Replicated rows that were written before the statement
       * can still be applied after it.
       */
      readonly additive: boolean;
      /** The statement only validates constraints. Users can read and write meanwhile. */
      readonly onlyValidates: boolean;
      /** The columns whose type is changed with `using`. */
      readonly converted: readonly string[];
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

const statementBytesMax = 20_000;

export async function parseDdl(text: string): Promise<DdlStatement> {
  if (Buffer.byteLength(text) > statementBytesMax)
    throw refused(`the statement is longer than ${statementBytesMax} bytes`);
  if (text.includes('\0')) throw refused('the statement contains the character NUL');
  const parser = await import('libpg-query');
  await parser.loadModule();
  const node = onlyStatement(parser, text);
  const after = (table: Parser.RangeVar): string => textAfter(parser, text, table);
  if ('AlterTableStmt' in node && node.AlterTableStmt.objtype === 'OBJECT_TABLE') {
    const { relation, cmds } = node.AlterTableStmt;
    const actions = cmds!.map((one) => (one as { AlterTableCmd: Parser.AlterTableCmd }).AlterTableCmd);
    return { kind: 'alter', table: nameOf(relation!), actions: after(relation!), ...effectsOf(actions) };
  }
  if ('RenameStmt' in node && node.RenameStmt.relationType === 'OBJECT_TABLE') {
    const relation = node.RenameStmt.relation!;
    const effects = { additive: false, onlyValidates: false, converted: [] };
    if (node.RenameStmt.renameType === 'OBJECT_COLUMN')
      return { kind: 'alter', table: nameOf(relation), actions: after(relation), ...effects };
  }
  if ('IndexStmt' in node) {
    const { idxname: index, relation, unique = false, if_not_exists: ifNotExists = false } = node.IndexStmt;
    if (index === undefined)
      throw refused('the index needs a name, so that it has the same name on all nodes');
    return {
      kind: 'create-index',
      table: nameOf(relation!),
      index,
      unique,
      ifNotExists,
      definition: after(relation!),
    };
  }
  if ('DropStmt' in node && node.DropStmt.removeType === 'OBJECT_INDEX') return droppedIndex(node.DropStmt);
  throw refused(
    'only create index, drop index, and alter table with changes of columns and checks can be run on all nodes',
  );
}

/** Returns the statement for this table, with full names. `if not exists` stays only with `keepsCondition`. */
export function sqlOf(statement: DdlStatement, target: TableName, { keepsCondition = false } = {}): string {
  const table = quoteTable(target);
  switch (statement.kind) {
    case 'alter':
      return `alter table ${table} ${statement.actions}`;
    case 'create-index': {
      const { unique, index, definition, ifNotExists } = statement;
      const name = `${ifNotExists && keepsCondition ? 'if not exists ' : ''}${quoteName(index)}`;
      return `create ${unique ? 'unique ' : ''}index ${name} on ${table} ${definition}`;
    }
    case 'drop-index':
      return `drop index if exists ${quoteTable({ ...target, name: statement.index.name })}`;
  }
}

function onlyStatement(parser: typeof Parser, text: string): Parser.Node {
  try {
    // Append a semicolon, because the parser refuses an empty text.
    const { stmts = [] } = parser.parseSync(`${text}\n;`);
    if (stmts.length !== 1) throw refused('send one statement at a time');
    return stmts[0]!.stmt!;
  } catch (cause) {
    throw cause instanceof parser.SqlError ? refused(cause.message) : cause;
  }
}

const nameOf = ({ schemaname, relname }: Parser.RangeVar): RelationName => ({
  schema: schemaname ?? null,
  name: relname!,
});

/** Returns the statement after the name of the table, without comments and semicolons at its ends. */
function textAfter(parser: typeof Parser, text: string, { location }: Parser.RangeVar): string {
  const tokens = parser
    .scanSync(text)
    .tokens.filter((token) => token.start >= location! && !/^(--|\/\*|;)/.test(token.text));
  const first = tokens.find(
    (token, at) => at > 0 && !/^[.*)]$/.test(token.text) && tokens[at - 1]!.text !== '.',
  );
  return Buffer.from(text).toString('utf8', first!.start, tokens.at(-1)!.end);
}

/**
 * For each supported action of `alter table`, whether it is additive. All others (owner, triggers, row-level security,
 * replica identity, partitions…) are refused, because they are not meant for all nodes at once.
 */
const isAdditive: Partial<Record<Parser.AlterTableType, boolean>> = {
  AT_AddColumn: true,
  AT_ColumnDefault: true,
  AT_DropNotNull: true,
  AT_ResetRelOptions: true,
  AT_SetCompression: true,
  AT_SetRelOptions: true,
  AT_SetStatistics: true,
  AT_SetStorage: true,
  AT_ValidateConstraint: true,
  AT_AddConstraint: false,
  AT_AlterColumnType: false,
  AT_DropColumn: false,
  AT_DropConstraint: false,
  AT_SetNotNull: false,
};

function effectsOf(actions: readonly Parser.AlterTableCmd[]) {
  for (const { subtype, def } of actions) {
    if (isAdditive[subtype!] === undefined)
      throw refused(
        'alter table can be run on all nodes to add, drop or rename a column, to change its type, default, not ' +
          'null, statistics, storage or compression, to add, drop or validate a check, and to set storage parameters',
      );
    if (def !== undefined && 'Constraint' in def && def.Constraint.contype !== 'CONSTR_CHECK')
      throw refused(
        'only check constraints are supported: a unique or foreign key constraint that holds on one node may not ' +
          'hold on the others',
      );
  }
  const isConversion = ({ subtype, def }: Parser.AlterTableCmd): boolean =>
    subtype === 'AT_AlterColumnType' && 'ColumnDef' in def! && def.ColumnDef.raw_default !== undefined;
  return {
    additive: actions.every(({ subtype }) => isAdditive[subtype!]),
    onlyValidates: actions.every(({ subtype }) => subtype === 'AT_ValidateConstraint'),
    converted: actions.filter(isConversion).map(({ name }) => name!),
  };
}

function droppedIndex({ objects, behavior, missing_ok: ifExists = false }: Parser.DropStmt): DdlStatement {
  if (objects!.length > 1 || behavior === 'DROP_CASCADE')
    throw refused('drop one index at a time, without cascade');
  const { items } = (objects![0] as { List: { items: { String: { sval: string } }[] } }).List;
  const [name, schema = null] = items.map(({ String: { sval } }) => sval).toReversed();
  return { kind: 'drop-index', index: { schema, name: name! }, ifExists };
}

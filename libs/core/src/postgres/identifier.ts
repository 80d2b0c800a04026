/**
 * Quotes identifiers and literals in generated SQL. No other file may do such quoting. The values that a statement
 * gets when it runs are always bound as parameters instead. Pure.
 */
export const quoteName = (name: string): string => `"${name.replaceAll('"', '""')}"`;

export interface TableName {
  readonly schema: string;
  readonly name: string;
}

export const quoteTable = (table: TableName): string => `${quoteName(table.schema)}.${quoteName(table.name)}`;

export function quoteText(value: string): string {
  const quoted = `'${value.replaceAll("'", "''")}'`;
  return value.includes('\\') ? ` E${quoted.replaceAll('\\', '\\\\')}` : quoted;
}

/** Like `quoteText`, for use inside a dollar-quoted function body. It escapes `$`, which could end the body. */
export const quoteTextInBody = (value: string): string =>
  `E'${value.replaceAll('\\', '\\\\').replaceAll("'", "''").replaceAll('$', '\\044')}'`;

/** Like `quoteTextInBody`, for a name. */
export const quoteNameInBody = (name: string): string =>
  name.includes('$')
    ? `U&${quoteName(name).replaceAll('\\', '\\\\').replaceAll('$', '\\0024')}`
    : quoteName(name);

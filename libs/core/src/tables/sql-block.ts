/** Builds indented SQL from nested parts, so that a generated function reads like one written by hand. Pure. */

/** Marks the place of a value. SQL text cannot contain this character. */
const placeholder = '\0';

/**
 * A template tag for SQL that begins on the line after the backtick. It removes the margin of the source code, and
 * indents all lines of a value like the line in which the value stands. A line with only an empty value is left out.
 */
export function block(parts: TemplateStringsArray, ...values: (string | number)[]): string {
  const sourceLines = parts.join(placeholder).split('\n').slice(1);
  const margin = indentationOf(sourceLines[0]!).length;
  const lines: string[] = [];
  for (const sourceLine of sourceLines) {
    const template = sourceLine.slice(margin);
    const line = template.replaceAll(placeholder, () =>
      indent(String(values.shift()), indentationOf(template)),
    );
    const beginsParagraph = template === '' && lines.at(-1) !== '';
    if (beginsParagraph || line.trim() !== '') lines.push(line);
  }
  return lines.join('\n').trim();
}

/** A part of a `block` that only some cases have. */
export const onlyIf = (condition: boolean, sql: string): string => (condition ? sql : '');

const indentationOf = (line: string): string => /^ */.exec(line)![0];

/** Skips strings and quoted names, where a line break is data. Skips comments too, because they may contain quotes. */
const indent = (sql: string, indentation: string): string =>
  sql.replaceAll(/--.*|'[^']*'|"[^"]*"|\n(?!\n)/g, (match) => (match === '\n' ? `\n${indentation}` : match));

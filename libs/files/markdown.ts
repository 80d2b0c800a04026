/** Writes the blocks of Markdown, for the readers of HTML and PDF. Words get no markup, which would cost tokens. */

export const collapsed = (text: string): string => text.replaceAll(/[\s\0]+/g, ' ').trim();

export const heading = (level: number, text: string): string => `${'#'.repeat(Math.min(level, 6))} ${text}`;

/** Escapes a start that would make the paragraph a heading, or begin a block that swallows the following ones. */
export const paragraph = (text: string): string => text.replace(/^(?=#+( |$)|```|~~~|<|\[.*\]:|---)/, '\\');

export function codeBlock(code: string): string {
  const longest = (code.match(/`+/g) ?? []).reduce((most, run) => Math.max(most, run.length), 2);
  const fence = '`'.repeat(longest + 1);
  return `${fence}\n${code}\n${fence}`;
}

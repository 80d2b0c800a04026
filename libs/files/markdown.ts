/** Writes the blocks of Markdown, for the readers of HTML and PDF. Words get no markup, which would cost tokens. */

export const collapsed = (text: string): string => text.replaceAll(/[\s\0]+/g, ' ').trim();

/** Signs that can be markup anywhere, and those that can begin a list or underline a heading. */
const markup = /[\\`*_[\]<>&#|~]|(?<!\S)[-+=]|(?<=(?<!\S)\d{1,9})[.)](?!\S)/g;

/**
 * Escapes the text, so that Markdown shows it as it is. The gateway removes the backslashes again. It may cut a long
 * paragraph at any space, so each word is treated like the start of a line.
 */
export const escaped = (text: string): string => text.replaceAll(markup, '\\$&');

export const heading = (level: number, text: string): string =>
  `${'#'.repeat(Math.min(level, 6))} ${escaped(text)}`;

export function codeBlock(code: string): string {
  const longest = (code.match(/`+/g) ?? []).reduce((most, run) => Math.max(most, run.length), 2);
  const fence = '`'.repeat(longest + 1);
  return `${fence}\n${code}\n${fence}`;
}

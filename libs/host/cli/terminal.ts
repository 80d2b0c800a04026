/** Width and colors of the terminal that a stream writes to, if it writes to one. */
import { forTerminal } from './text.ts';

/** The maximum line width. It is unlimited for pipes and files. */
export const widthOfStream = (stream: NodeJS.WriteStream): number =>
  stream.isTTY ? stream.columns || 80 : Infinity;

/** `hasColors` respects NO_COLOR and TERM. */
export const colored = (stream: NodeJS.WriteStream, text: string): string =>
  forTerminal(text, stream.isTTY && stream.hasColors());

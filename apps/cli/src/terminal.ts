/** The properties of the terminal that a stream leads to, if it leads to one. */
import { forTerminal } from './text.ts';

/** Pipes and files get whole lines. */
export const widthOfStream = (stream: NodeJS.WriteStream): number =>
  stream.isTTY ? stream.columns || 80 : Infinity;

/** `hasColors` respects NO_COLOR and TERM. */
export const colored = (stream: NodeJS.WriteStream, text: string): string =>
  forTerminal(text, stream.isTTY && stream.hasColors());

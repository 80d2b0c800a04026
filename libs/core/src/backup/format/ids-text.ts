/** This is separate from manifest.ts, because the command line and the console must not load that file. Pure. */

const namedMax = 20;

/** For people: the first of these ids. */
export const idsText = (ids: readonly string[]): string =>
  ids.slice(0, namedMax).join(', ') + (ids.length > namedMax ? ` and ${ids.length - namedMax} more` : '');

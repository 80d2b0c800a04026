/**
 * Formats a list of ids. It is not in manifest.ts, because the command line and the console must not load that file.
 * Pure.
 */

const namedMax = 20;

/** Lists the first `namedMax` ids for a message, and counts the rest. */
export const idsText = (ids: readonly string[]): string =>
  ids.slice(0, namedMax).join(', ') + (ids.length > namedMax ? ` and ${ids.length - namedMax} more` : '');

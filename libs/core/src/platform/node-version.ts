/**
 * Checks the version of Node.js. A program that is started without npx may run on a version that is too old. Without
 * this check, it would fail with a syntax error.
 */

/** The first version that has `DisposableStack`. */
export const nodeMajorMin = 24;

/** If the version is too old, prints a message and sets the exit code. */
export function isNodeNewEnough(): boolean {
  if (Number.parseInt(process.versions.node, 10) >= nodeMajorMin) return true;
  process.stderr.write(
    `pgquorum needs Node ${nodeMajorMin} or newer; this is ${process.versions.node}. Start it as npx ` +
      'pgquorum, which gets a suitable one.\n',
  );
  process.exitCode = 1;
  return false;
}

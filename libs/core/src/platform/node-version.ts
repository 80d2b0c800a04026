/** Checks the version of Node.js. Without this check, a version that is too old would fail with a syntax error. */

export const nodeMajorMin = 26;

/** If the version is too old, prints a message and sets the exit code. */
export function isNodeNewEnough(): boolean {
  if (Number.parseInt(process.versions.node, 10) >= nodeMajorMin) return true;
  process.stderr.write(
    `pgquorum needs Node ${nodeMajorMin} or newer, but this is ${process.versions.node}.\n`,
  );
  process.exitCode = 1;
  return false;
}

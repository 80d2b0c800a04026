/**
 * Checks the version of Node.js. A program that is started without npx may run on a version that is too old. Without
 * this check, it would fail with a syntax error.
 */

const needed = [22, 15] as const;

/** If the version is too old, prints a message and sets the exit code. */
export function isNodeNewEnough(): boolean {
  const [major = 0, minor = 0] = process.versions.node.split('.').map(Number);
  if (major > needed[0] || (major === needed[0] && minor >= needed[1])) return true;
  process.stderr.write(
    `pgquorum needs Node ${needed.join('.')} or newer; this is ${process.versions.node}. Start it as npx ` +
      'pgquorum, which gets a suitable one.\n',
  );
  process.exitCode = 1;
  return false;
}

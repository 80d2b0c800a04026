/**
 * Starts the files in the order of the command line, which Jest would sort by itself. Only the files that share the
 * warm cluster (test/harness/warm.ts) are moved, so that they follow each other.
 */
import { readFileSync } from 'node:fs';

export const isWarm = (path) => readFileSync(path, 'utf8').includes('warmCluster(');

export default class Sequencer {
  sort(tests) {
    const warm = tests.filter(({ path }) => isWarm(path));
    return tests.flatMap((test) => (test === warm[0] ? warm : warm.includes(test) ? [] : [test]));
  }

  /** Jest calls this, but the order does not depend on earlier runs. */
  cacheResults() {}
}

/**
 * Runs the longest files first, so that no worker still runs one at the end. Jest's own order uses the times of the
 * last run, which a new clone does not have. The files that share the warm cluster (test/harness/warm.ts) follow each
 * other.
 */
import { readFileSync } from 'node:fs';
import { relative } from 'node:path';
import { projectRoot } from '../prepare.mjs';
import { recordedTimes } from '../suite.mjs';

export const isWarm = (path) => readFileSync(path, 'utf8').includes('warmCluster(');

export default class Sequencer {
  sort(tests) {
    const times = Object.assign({}, ...Object.values(recordedTimes()));
    const secondsOf = ({ path }) => times[relative(projectRoot, path)] ?? 1;
    const sorted = [...tests].sort((a, b) => secondsOf(b) - secondsOf(a));
    const warm = sorted.filter(({ path }) => isWarm(path));
    return sorted.flatMap((test) => (test === warm[0] ? warm : warm.includes(test) ? [] : [test]));
  }

  /** Only `npm run test:times` records times. */
  cacheResults() {}
}

/**
 * Sets the order in which Jest runs the test files, and divides them into the parts that `--part=2/4` selects
 * (test.mjs).
 *
 * Tests that need no server come first, because they fail fast. Then come the tests that share the warm cluster
 * (test/harness/warm.ts). Long tests begin early, so that no worker still runs one at the end. But each long test is
 * followed by short tests: long tests keep whole clusters busy for as long as they run, so several at once waste
 * processor time and starve each other.
 *
 * Jest's default order uses the times of the last run, which a new clone does not have. If a long test is missing in
 * the list `longest`, the run only takes longer, and the parts are less even. The first line of the list has files that
 * run alone. That line begins with a short file, because part 1 also gets the longest container test.
 */
import { readFileSync } from 'node:fs';
import { mistakes } from '../mistakes.mjs';

const longest = `
  regions/control shards/sets guarantees/resizing shards/edges
  python/package schemas/applications containers/cluster servers/cases regions/idle simulation/leases console/operations
  guarantees/sql-application merging/lifecycle embedding/lifecycle documents/ten-minutes-texts guarantees/embedding
  schemas/fuzz transactions/in-doubt leases/takeovers schemas/clashes console/collections transactions/recovery
  documents/whole-database upgrade/rolling backup/moments schemas/replay shards/filling attach/foreign-clients
  guarantees/failpoints-replication schemas/partitions transactions/backup transactions/topology cli/commands
  attach/whole-schema shards/rebalance-kills rows/rows shards/membership guarantees/failpoints-membership console/frame
  verify/anti-entropy kafka/outage transactions/bank backup/schedule gateway/starvation membership/add-node
  schemas/restore deployment/package guarantees/convergence upgrade/data-folder cluster/unwritable-node
  leases/leased-collections backup/restore-procedure health/control membership/open-cluster documents/ten-minutes
  kafka/change-formats schemas/origin upgrade/too-old cluster/control-plane health/causes backup/restore
  cluster/liveness shards/rebalance-automatic transactions/histories membership/lost-node console/overview
  containers/embedded backup/complete gateway/failover transactions/locks membership/remove-node apply/trouble
  schemas/tables backup/archive-faults guarantees/five-nodes kafka/data-loss shards/moves leases/leases
  identity/identity search/vector-index merging/merging
`
  .trim()
  .split(/\s+/);

export const isWarm = (path) => readFileSync(path, 'utf8').includes('warmCluster(');

const placeOf = (path) => {
  if (!/\/test\/[a-z]+\//.test(path)) return -2;
  if (isWarm(path)) return -1;
  const place = longest.findIndex((name) => path.replace('.slow.', '.').endsWith(`/${name}.test.ts`));
  return place < 0 ? longest.length : place;
};

function byLength(tests) {
  const known = [...tests].map((test) => ({
    test,
    place: placeOf(test.path),
    size: test.context.hasteFS.getSize(test.path) ?? 0,
  }));
  return known.sort((a, b) => a.place - b.place || b.size - a.size || (a.test.path < b.test.path ? -1 : 1));
}

export default class Sequencer {
  sort(tests) {
    const known = byLength(tests);
    const first = known.filter(({ place }) => place < 0);
    const long = known.filter(({ place }) => place >= 0 && place < longest.length);
    const short = known.filter(({ place }) => place === longest.length);
    const between = Math.min(2, Math.floor(short.length / (long.length + 2)));
    const mixed = long.flatMap((one) => [one, ...short.splice(0, between)]);
    return [...first, ...mixed, ...short].map(({ test }) => test);
  }

  /**
   * Assigns the files to the parts round-robin, the longest first. Files that catch a planted mistake (mistakes.mjs)
   * belong to every part.
   */
  shard(tests, { shardIndex, shardCount }) {
    const isAlways = ({ path }) => mistakes.some(({ testFile }) => path.endsWith(`/${testFile}`));
    const others = byLength(tests.filter((test) => !isAlways(test))).map(({ test }) => test);
    return [...tests.filter(isAlways), ...others.filter((_, at) => at % shardCount === shardIndex - 1)];
  }

  /** Jest reports how long each file took. This sequencer does not use these times. */
  cacheResults() {}
}

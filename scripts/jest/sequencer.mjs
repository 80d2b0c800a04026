/**
 * Sets the order in which Jest runs the test files, and divides them into the parts of the rotation.
 *
 * Tests that need no server come first, because they fail fast. Then come all that share the warm cluster. The long
 * ones begin early, so that no worker still has one at the end. But each is followed by short ones: long tests keep
 * whole clusters busy for as long as they run, so several at once waste processor time and starve each other.
 *
 * Jest's default order uses the times of the last run, which a new clone does not have. If a long test is missing in
 * this list, the run only takes longer, and the parts are less even.
 */
import { readFileSync } from 'node:fs';
import { mistakes } from '../mistakes.mjs';

const longest = `
  containers/cluster schemas/replay backup/moments guarantees/failpoints-replication transactions/topology
  schemas/fuzz transactions/bank leases/takeovers shards/membership simulation/leases guarantees/convergence
  transactions/backup transactions/recovery console/operations documents/ten-minutes deployment/package console/frame
  cli/commands console/collections cluster/unwritable-node gateway/starvation shards/rebalance-kills
  guarantees/failpoints-membership cluster/liveness cluster/control-plane health/control attach/foreign-clients
  shards/filling shards/cleaning cluster/witness fuzz/fuzz shards/removal shards/rebalance-automatic gateway/far-nodes
  schemas/clashes attach/whole-schema leases/leased-collections console/overview membership/remove-node search/filters
  backup/take containers/embedded membership/add-node simulation/simulation servers/cases security/tenants
  shards/moves leases/leases identity/identity regions/quorum-writes guarantees/network-faults backup/complete
  upgrade/data-folder gateway/large-requests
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

  /** Deals the files like cards, the longest first. Those that catch a planted mistake belong to every part. */
  shard(tests, { shardIndex, shardCount }) {
    const isAlways = ({ path }) => mistakes.some(({ testFile }) => path.endsWith(`/${testFile}`));
    const others = byLength(tests.filter((test) => !isAlways(test))).map(({ test }) => test);
    return [...tests.filter(isAlways), ...others.filter((_, at) => at % shardCount === shardIndex - 1)];
  }

  /** Jest reports how long each file took. The order does not depend on it. */
  cacheResults() {}
}

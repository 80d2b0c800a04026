/**
 * Plays random histories of a cluster with a writer (writer/world.ts). Faults come in pairs, and mostly hit the writer.
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first history, as a failure prints it
 */
import { expect, test } from '@jest/globals';
import { setWriter, writerSettingOf } from '#core/writer/rules/terms.ts';
import { askedRuns, histories, isLong, seedOr } from '#testing/variables.ts';
import { World, type Commit, type Mistake, type Node, type Setting } from './writer/world.ts';

const first = seedOr(1);
const count = askedRuns ?? (isLong ? 5000 : histories(30));
/** The most histories to play for one planted mistake. */
const triesMax = 300;

function stopServer(node: Node): void {
  Object.assign(node, { isUp: false, replicator: undefined });
  node.port.epoch = 0;
}

const faults: Record<string, (node: Node, world: World) => void> = {
  'server killed': stopServer,
  'replicator killed': (node) => void (node.replicator = undefined),
  'replicator restarted': (node, world) => {
    node.replicator = undefined;
    world.startReplicator(node);
  },
  'cut off': (node) => void (node.isCutOff = true),
  'killed ahead': (node, world) => {
    for (const other of world.nodes) other.lags = world.random.chance(50);
    world.run(1500);
    stopServer(node);
  },
  'replicator killed, and only some reach the server': (node, { nodes, random }) => {
    node.replicator = undefined;
    for (const other of nodes) Object.assign(other, random.chance(50) ? { lost: node } : { isLate: true });
  },
  'clock jumps': (node, { random }) => void (node.clockOffsetMs = random.between(0, 7_200_000)),
  'clock jumps, and cut off': (node, { random }) =>
    void Object.assign(node, { clockOffsetMs: random.between(60_000, 7_200_000), isCutOff: true }),
  'clock corrected': (node) => void (node.clockOffsetMs = 0),
  moved: (_, world) => {
    const { topology, leases } = world.decided;
    const epoch = [...leases.leases.values()][0]?.epoch ?? 0;
    const move = { node: world.nodes[world.random.below(world.nodes.length)]!.name, epoch };
    const command = setWriter(topology, { ...writerSettingOf(topology), move });
    world.decide({ id: String(world.random.next()), by: 'an operator', at: world.at, command });
  },
};

function checkCommits(world: World): void {
  const text = ({ origin, position, epoch }: Commit): string =>
    `commit ${position} of ${origin.name} at epoch ${epoch}`;
  const cuts = [...world.cuts.values()];
  for (const later of world.commits)
    for (const late of world.commits) {
      if (late.epoch >= later.epoch || later.seen.has(late)) continue;
      world.events.push('late commit');
      const pair = `${text(later)} lacks ${text(late)}`;
      if (world.isAcknowledged(late)) throw new Error(`${pair}, which is acknowledged`);
      if (world.setting.failover === 'wait') throw new Error(`${pair}, although the writer waits`);
      if (late.stampMs >= later.stampMs) throw new Error(`${pair}, which has a later timestamp`);
      if (
        !cuts.some(
          (cut) => cut.node === late.origin.name && cut.epoch > late.epoch && cut.position <= late.position,
        )
      )
        throw new Error(`${pair}, which lies beyond no cut`);
    }
}

function play(seed: number, setting: Setting): string[] {
  const world = new World(seed, setting);
  const { random, nodes } = world;
  const anyNode = (): Node => nodes[random.below(nodes.length)]!;
  try {
    for (const node of nodes) world.startReplicator(node);
    for (let round = 0; round < 4; round += 1) {
      world.run(8000, () => world.writer !== undefined);
      for (let inRow = 0; inRow < 2; inRow += 1) {
        world.run(random.below(2000));
        const [name, fault] = Object.entries(faults)[random.below(Object.keys(faults).length)]!;
        const node = (random.chance(85) ? world.writer : undefined) ?? anyNode();
        world.note(name, node.name);
        fault(node, world);
        world.run(random.below(12_000), () => world.writer !== undefined && world.writer !== node);
      }
      world.run(random.below(3000));
      for (const node of nodes) if (random.chance(70)) world.heal(node);
    }
    world.calm();
    const before = world.commits.length;
    const isSettled = (): boolean =>
      world.commits.slice(before).some((commit) => world.isAcknowledged(commit)) &&
      writerSettingOf(world.decided.topology).cuts.every(({ state }) => state === 'closed');
    world.run(60_000, isSettled);
    checkCommits(world);
    if (!isSettled()) throw new Error('after the faults, no commit is acknowledged, or a cut stays open');
  } catch (cause) {
    const lines = [(cause as Error).message, `PGQUORUM_TEST_SEED=${seed}`, ...world.lines.slice(-70)];
    throw new Error(lines.join('\n'), { cause });
  }
  return [...new Set(world.events)];
}

test.each<Setting>([
  { nodes: 3, failover: 'move' },
  { nodes: 5, failover: 'move' },
  { nodes: 3, failover: 'wait' },
  { nodes: 5, failover: 'wait' },
])(`the laws of the writer hold on $nodes nodes with $failover: ${count} histories`, (setting) => {
  const events = new Set(Array.from({ length: count }, (_, at) => play(first + at, setting)).flat());
  const special = setting.failover === 'move' ? 'late commit' : 'waits for the last writer';
  expect(
    [...Object.keys(faults), 'passing', 'handing over', special].filter((event) => !events.has(event)),
  ).toEqual([]);
});

test.each<[Mistake, Setting['failover'], RegExp]>([
  ['no fence', 'wait', /although the writer waits/],
  ['no floor', 'move', /which has a later timestamp/],
  ['no ceiling', 'move', /which has a later timestamp/],
  ['reports count at once', 'move', /acknowledged/],
  ['stale proposals count', 'move', /after its lease has ended/],
])('the planted mistake "%s" breaks a law', (mistake, failover, law) => {
  expect(() => {
    for (let seed = 1; seed <= triesMax; seed += 1) play(seed, { nodes: 3, failover, mistake });
  }).toThrow(law);
});

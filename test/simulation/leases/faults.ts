/** The faults of the lease simulation. Each ends by itself, and reports to laws.ts which processes it affects. */
import type { Database } from './database.ts';
import { resumeAfterMs } from './member.ts';
import type { Process } from './time.ts';
import type { World } from './world.ts';

export const faultMsMax = 8000;
const lengthOf = (world: World): number => world.random.between(100, world.pick([1000, 3000, faultMsMax]));

/** Chooses the process that a fault hits. Usually that is a process that holds a lease. */
function victimOf(world: World): Process {
  const all = [...world.holders, ...world.gateways].map(({ process }) => process);
  const leases = [...world.laws.decided.leases.leases.values()];
  const holding = all.filter(({ name }) => leases.some(({ session }) => session.endsWith(` of ${name}`)));
  return world.pick(holding.length > 0 && world.random.chance(70) ? holding : all);
}

function someNodes(world: World): Database[] {
  const percent = world.pick([30, 60, 100]);
  return world.nodes.filter(() => world.random.chance(percent));
}

function cut(world: World, from: string, to: string, forMs: number): void {
  const route = world.routes.of(from, to);
  route.cutUntilMs = Math.max(route.cutUntilMs, world.time.nowMs + forMs);
}

function stopServer(world: World, database: Database, meanwhile?: () => void): void {
  if (!database.isUp) return;
  const downMs = world.random.between(10, world.pick([100, 2000]));
  world.troubleWith(database.name, downMs);
  const takesPart = database.member !== undefined && !database.mayHaveLost;
  database.stop({ isReported: world.random.chance(50) });
  meanwhile?.();
  // Sometimes the replicator survives the restart and finds its last write, so it knows that nothing was lost.
  if (takesPart && meanwhile === undefined && world.random.chance(30)) database.mayHaveLost = false;
  world.time.after(downMs, () => world.startServer(database));
  world.time.after(downMs + world.random.below(world.pick([100, 4000])), () => world.startMember(database));
}

/** One node stays down for longer than a member waits for it, and the server of another one restarts meanwhile. */
function restartDuringOutage(world: World): void {
  const away = world.pick(world.nodes);
  if (away.isUp && !world.hasLoss && !world.hasAbsence) {
    const downMs = resumeAfterMs + 2 * faultMsMax;
    world.troubleWith(away.name, downMs);
    away.stop({ isReported: world.random.chance(50) });
    away.isAway = true;
    world.time.after(downMs, () => {
      away.isAway = false;
      world.startServer(away);
      world.startMember(away);
    });
  }
  stopServer(world, world.pick(world.nodes.filter((node) => node !== away)));
}

/**
 * Restores a node from a backup, unless another node is away or may have lost writes. Raft allows only one node at a
 * time to lose writes (raft/core/recovery.ts). A loss while a voter stays away is the exception to the guarantee
 * "fenced", and the simulation of the Raft core covers that case.
 */
function loseWrites(world: World, backups: number): void {
  if (world.hasAbsence) return;
  if (world.nodes.some(({ mayHaveLost, disk }) => mayHaveLost || !disk.isComplete)) return;
  // Choose a node with the newest leases, because it loses the most.
  const newest = Math.max(...world.nodes.map(({ leases }) => leases.index));
  const database = world.pick(world.nodes.filter(({ leases }) => leases.index === newest));
  stopServer(world, database, () => database.restore(backups));
}

export const faults = {
  'dropped connections': (world) => {
    const process = victimOf(world);
    const nodes = someNodes(world);
    for (const { name } of nodes) world.laws.trouble(process, name, 0);
    for (const connection of world.connections) {
      if (connection.process !== process || !nodes.includes(connection.database)) continue;
      if (world.random.chance(25)) connection.endClient({ isReported: false });
      else connection.end({ isReported: world.random.chance(40) });
    }
  },
  'cut routes': (world) => {
    const process = victimOf(world);
    const forMs = lengthOf(world);
    for (const { name } of someNodes(world)) {
      world.laws.trouble(process, name, forMs);
      const lost = world.pick(['questions', 'answers', 'both']);
      if (lost !== 'answers') cut(world, process.name, name, forMs);
      if (lost !== 'questions') cut(world, name, process.name, forMs);
    }
  },
  'slow routes': (world) => {
    const process = victimOf(world);
    const forMs = lengthOf(world);
    const slow = { untilMs: world.time.nowMs + forMs, byMs: world.random.between(50, 700) };
    for (const { name } of someNodes(world)) {
      world.laws.trouble(process, name, forMs + slow.byMs);
      world.routes.of(name, process.name).slow = slow;
    }
  },
  /** A minority of the nodes is cut off, with some of the processes. */
  partition: (world) => {
    const forMs = lengthOf(world);
    const { nodes } = world;
    const apart = new Set(Array.from({ length: (nodes.length - 1) >> 1 }, () => world.pick(nodes)));
    const others = nodes.filter((node) => !apart.has(node));
    const separate = (name: string, other: string): void => {
      cut(world, name, other, forMs);
      cut(world, other, name, forMs);
    };
    for (const isolated of apart) for (const other of others) separate(isolated.name, other.name);
    for (const process of world.processes)
      for (const { name } of world.random.chance(30) ? others : apart) {
        world.laws.trouble(process, name, forMs);
        separate(process.name, name);
      }
  },
  freeze: (world) => {
    const process = victimOf(world);
    const forMs = lengthOf(world);
    for (const { name } of world.nodes) world.laws.trouble(process, name, forMs);
    process.freeze(forMs);
  },
  kill: (world) => world.replace(victimOf(world)),
  'stalled tables': (world) => {
    const untilMs = world.time.nowMs + lengthOf(world);
    for (let left = world.random.between(1, world.nodes.length - 1); left > 0; left -= 1)
      world.pick(world.nodes).stalledUntilMs = untilMs;
  },
  'stopped replicator': (world) => {
    const database = world.pick(world.nodes);
    database.member?.stop();
    world.time.after(lengthOf(world), () => world.startMember(database));
  },
  restart: (world) => stopServer(world, world.pick(world.nodes)),
  'restart during an outage': restartDuringOutage,
  failover: (world) => loseWrites(world, 1),
  restore: (world) => loseWrites(world, world.random.between(2, 12)),
  'changed nodes': (world) => world.operator.changeNodes(),
} satisfies Record<string, (world: World) => void>;

export type Fault = keyof typeof faults;

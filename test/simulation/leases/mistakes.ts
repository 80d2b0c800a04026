/** Mistakes that the laws must catch. They are planted around the production code, which knows nothing of them. */
import { Links } from '#core/leases/links.ts';
import type { LeaseNetwork, Report } from '#core/leases/port.ts';
import { LeaseReader } from '#core/leases/reader.ts';
import type { SessionState } from '#core/topology/lease-state.ts';
import { Fencing, type FencedWrite } from '#core/quorum/writes/fencing.ts';
import type { Database } from './database.ts';
import type { Law } from './laws.ts';
import { withLinks } from './network.ts';
import type { Setting, World } from './world.ts';

export interface Mistake {
  /** Replaces `isKnownWidely`. */
  readonly mayChangeVoters?: () => boolean;
  readonly network?: (network: LeaseNetwork, world: World) => LeaseNetwork;
  readonly fencing?: (reader: LeaseReader, network: LeaseNetwork) => (replicas: readonly string[]) => Fencing;
  readonly database?: (database: Database) => void;
}

const withReports = (network: LeaseNetwork, change: (report: Report) => Report): LeaseNetwork =>
  withLinks(network, (link) => ({ read: (...asked) => link.read(...asked).then(change) }));

class Unconfirmed extends Fencing {
  override confirmLeases(_: unknown, writes: readonly FencedWrite[]): Promise<null[]> {
    return Promise.resolve(writes.map(() => null));
  }
}

/** Each mistake lists the faults that reveal it soonest, and the laws that it breaks. */
export const mistakes: Record<string, Setting & { readonly breaks: readonly Law[] }> = {
  'a majority of the replicas is asked instead of all nodes': {
    breaks: ['fenced', 'handed on'],
    faults: ['partition', 'stalled tables'],
    initialNodes: [5, 0],
    fencing: (_, network) => {
      const byReplicas = new Map<string, Fencing>();
      return (replicas) => {
        const few = withReports(network, ({ topology, ...report }) => ({
          ...report,
          topology: topology && {
            ...topology,
            nodes: topology.nodes.filter(({ name }) => replicas.includes(name)),
          },
        }));
        const { timers } = network;
        const fencing =
          byReplicas.get(replicas.join()) ?? new Fencing(new LeaseReader(new Links(few), timers), timers);
        byReplicas.set(replicas.join(), fencing);
        return fencing;
      };
    },
  },
  'the lease is not confirmed after the write': {
    breaks: ['fenced', 'handed on'],
    faults: ['stalled tables', 'slow routes'],
    fencing: (reader, { timers }) => {
      const fencing = new Unconfirmed(reader, timers);
      return () => fencing;
    },
  },
  'a grant is told before a majority has it': {
    breaks: ['fenced', 'handed on', 'fresh reads'],
    faults: ['stalled tables'],
    network: (network, world) =>
      withLinks(network, (link) => ({
        read: async (question, topologyIndex) => {
          const report = await link.read(question, topologyIndex);
          if (question.session === undefined) return report;
          const newest = world.nodes.reduce((a, b) => (b.leases.index > a.leases.index ? b : a));
          return { ...newest.report(question, topologyIndex), member: report.member };
        },
      })),
  },
  'a restored node counts as current': {
    breaks: ['fenced', 'handed on', 'fresh reads'],
    faults: ['restore', 'stalled tables'],
    initialNodes: [3, 0],
    network: (network) => withReports(network, (report) => ({ ...report, isCurrent: true })),
  },
  'a check has no turn': {
    breaks: ['turn'],
    database: (database) => {
      database.takeTurn = (work) => work();
    },
  },
  'a holder does not notice that its session has expired': {
    breaks: ['belief'],
    faults: ['cut routes'],
    // The clock of the holder runs at a tenth of the real speed.
    network: (network) => ({
      ...network,
      timers: { ...network.timers, now: () => network.timers.now() / 10 },
    }),
  },
  'a session is judged gone on a minority of the nodes': {
    breaks: ['kept', 'belief'],
    faults: ['dropped connections', 'restart'],
    initialNodes: [5, 0],
    network: (network) => {
      const free = new Map<string, SessionState[]>();
      return withLinks(network, (link, name) => ({
        seize: async (own) => {
          free.set(name, await link.seize(own));
          await link.letGo(free.get(name)!.map(({ id }) => id));
          return [...free.values()].flat();
        },
        letGo: () => Promise.resolve(),
      }));
    },
  },
  'nobody looks for sessions that are gone': {
    breaks: ['progress'],
    faults: ['kill'],
    network: (network) => withLinks(network, () => ({ seize: () => Promise.resolve([]) })),
  },
};

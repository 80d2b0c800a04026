/**
 * The record of the past writers, and the conclusions that a new writer draws from the positions of the nodes. Pure.
 *
 * A node records a writer term before it opens as the writer. The next writer ends that term at the furthest position
 * that was reported to it. Invariant: every commit that the SQL port has acknowledged lies in a term. So only the terms
 * can keep a new writer closed, and a dead letter outside them cannot.
 */
import { writerSetting } from '../../tables/writers.ts';
import type { SchemaCut, SetCommand, Topology, TopologyNode } from '../../topology/index.ts';

/** The part of its log that a node may have written as the writer. If it was the writer twice, one term spans both. */
export interface WriterTerm {
  /** The node number to which the positions belong. */
  readonly number: number;
  readonly from: number;
  /** Where the term has last ended. */
  readonly to: number;
  /** The last parts of the term in which the node was not the writer, each without its two ends. */
  readonly gaps?: readonly (readonly [number, number])[];
  /** The epoch of the writer lease when the node began the term. Null once the term has ended. */
  readonly epoch: number | null;
  /** When the term last ended: how far the next writer had its log, and the ceiling of its timestamps. */
  readonly handed?: { readonly position: number; readonly ceilingMs: number };
}

interface NodeAtEpoch {
  readonly node: string;
  readonly epoch: number;
}

/** How far the next writer had the log of a failed one when it opened. Commits of the SQL port beyond it are late. */
export interface Cut {
  /** The failed writer, and the node number to which the positions belong. */
  readonly node: string;
  readonly number: number;
  /** The next writer, which records the late commits, and the epoch of its lease. */
  readonly successor: string;
  readonly epoch: number;
  /** It advances when an operator dismisses late commits. */
  readonly position: number;
  /** All timestamps of the late commits are below this. */
  readonly ceilingMs: number;
  /** As in OriginReport, of the successor. If it changes, the successor has skipped a part of the log. */
  readonly synced: number;
  /** No late commit lies beyond this position. Null until the failed writer has returned, and has said so. */
  readonly end: number | null;
  /** cuts.ts explains the states. */
  readonly state: 'awaited' | 'read' | 'dismissed' | 'closed';
  /** The record of the successor may lack late commits. */
  readonly isUnknown: boolean;
}

/** What the holder of the lease does if it cannot read the log of the failed writer. */
export type FailoverMode = 'move' | 'wait';

/** A setting in the topology. A cluster that has this setting has a writer. */
export interface WriterSetting {
  /** The nodes that operators prefer after a failure, the best one first. */
  readonly order: readonly string[];
  /** A request to move the writer. It holds only for the lease with this epoch, so the writer never moves back. */
  readonly move: NodeAtEpoch | null;
  /** The last writer that has opened. */
  readonly last: NodeAtEpoch | null;
  /** By the name of the node. */
  readonly terms: Readonly<Record<string, WriterTerm>>;
  readonly failover: FailoverMode;
  /** Both lists have the oldest first. SQL reads them too (migrations/000030_failover.sql). */
  readonly cuts: readonly Cut[];
  readonly schemaCuts: readonly SchemaCut[];
}

export const noWriter: WriterSetting = {
  order: [],
  move: null,
  last: null,
  terms: {},
  failover: 'move',
  cuts: [],
  schemaCuts: [],
};

export const writerSettingOf = ({ settings }: Topology): WriterSetting =>
  (settings.get(writerSetting)?.value as WriterSetting | undefined) ?? noWriter;

/** The command that replaces the setting, unless it has changed since this topology. */
export const setWriter = ({ settings }: Topology, value: WriterSetting): SetCommand => ({
  kind: 'set',
  name: writerSetting,
  revision: settings.get(writerSetting)?.revision ?? 0,
  value,
});

/** A position that no node reaches. It stands for a position that is not known. */
export const endless = Number.MAX_SAFE_INTEGER;

/** Positions by the name of their origin. */
export type Positions = Readonly<Record<string, number>>;

/** How much a node has of the log of one origin. */
export interface OriginReport {
  /** The node has read the log up to here. Null during a resync, and if the origin has another number now. */
  readonly position: number | null;
  /**
   * Set if the node lacks the values of a parked change. It has confirmed no commit beyond this position. Perhaps only
   * the origin has these values, so a new writer must not wait for them.
   */
  readonly confirmedAtMost: number | null;
  /** Some changes before the position must still be copied. */
  readonly hasMissed: boolean;
  /** How often the node has begun to read this log at a new position, as it does in a resync. */
  readonly synced: number;
  /** The first change in the origin's term that is parked, or a dead letter. */
  readonly setAside: { readonly position: number; readonly text: string } | null;
}

export interface PositionReport {
  readonly name: string;
  /** The Raft index of the node's leases, or 0 if it has not caught up since its server started. */
  readonly leaseIndex: number;
  /** Whether the node still has all that it has confirmed. */
  readonly isWhole: boolean;
  /** The node was restored, and has not yet sent its peers the writes that it gets back. */
  readonly wentBack: boolean;
  readonly schemaNumber: number;
  /** The answer of pgquorum.raise_fence, which ran just before the report. Null if the node was not fenced. */
  readonly fence: 'clear' | 'prepared' | 'busy' | null;
  /** Other nodes get the log of this node from Kafka, so only while its replicator runs. */
  readonly hasFeed: boolean;
  /** The nodes that a job of this node is removing. */
  readonly removes: readonly string[];
  /** By name. It includes the node itself, with the end of its own log. */
  readonly origins: Readonly<Record<string, OriginReport>>;
}

export interface Origin {
  readonly name: string;
  readonly number: number;
}

export interface Survey {
  readonly terms: WriterSetting['terms'];
  /** The nodes that count for commits, with their present numbers. */
  readonly nodes: readonly Origin[];
  readonly reports: readonly PositionReport[];
}

/** Whether the node has lost nothing, and can confirm nothing more for the writers before this epoch. */
export const countsFor = ({ leaseIndex, isWhole }: PositionReport, epoch: number): boolean =>
  isWhole && leaseIndex >= epoch;

/** Earlier commits have not counted a node that is joining. So the reporters must also be half without such nodes. */
export const isHalfOf = (
  nodes: readonly Pick<TopologyNode, 'name' | 'joining'>[],
  reporters: readonly Pick<PositionReport, 'name'>[],
): boolean =>
  [nodes, nodes.filter(({ joining }) => joining === null)].every(
    (set) => set.filter((node) => reporters.some(({ name }) => name === node.name)).length * 2 >= set.length,
  );

/** How far a node must have applied the logs, to have every commit of a writer that these reporters have confirmed. */
export function neededFor(
  reporters: readonly PositionReport[],
  { terms, nodes, reports }: Survey,
): Positions {
  const neededOf = (name: string, { number, to, epoch }: WriterTerm): number | null => {
    const origin = nodes.find((node) => node.name === name);
    const itself = reports.find((report) => report.name === name);
    // No node keeps a position for a former number. A removal or a resync brings its writes to all nodes.
    if (origin?.number !== number) {
      if (epoch !== null || itself?.wentBack === true) return endless;
      if (origin === undefined) return null;
    }
    const logEnd = (itself?.isWhole === true ? itself.origins[name]?.position : null) ?? endless;
    const confirmedBy = ({ origins }: PositionReport): number => {
      const { position = null, confirmedAtMost = null } = origins[name] ?? {};
      if (position === null) return logEnd;
      // A node with a new number sends the writes of its term again, and nobody confirms them.
      return origin.number === number ? Math.min(position, confirmedAtMost ?? endless) : position;
    };
    const furthest = Math.max(0, ...reporters.map(confirmedBy));
    return epoch === null && origin.number === number ? Math.min(furthest, to) : furthest;
  };
  const needed = Object.entries(terms).map(([name, term]) => [name, neededOf(name, term)] as const);
  return Object.fromEntries(needed.flatMap(([name, at]) => (at === null ? [] : [[name, at]])));
}

/**
 * Up to these positions, the successor of a writer that moves must not have set any change aside. The writer may have
 * more than it has confirmed or read, because it may have merged rows when it opened.
 */
export function neededAfter(writer: PositionReport, survey: Survey): Positions {
  const origins = Object.entries(writer.origins).map(
    ([name, report]) => [name, { ...report, confirmedAtMost: null }] as const,
  );
  const ends = survey.nodes.flatMap(({ name, number }) => {
    const term = survey.terms[name];
    return term?.number === number && term.epoch === null && term.to < endless
      ? [[name, term.to] as const]
      : [];
  });
  return {
    ...neededFor([{ ...writer, origins: Object.fromEntries(origins) }], survey),
    ...Object.fromEntries(ends),
  };
}

/** The end of the log of each node that has reported. */
export const logEndsOf = (reports: readonly PositionReport[]): Positions =>
  Object.fromEntries(
    reports.flatMap(({ name, isWhole, origins }) => (isWhole ? [[name, origins[name]?.position ?? 0]] : [])),
  );

export interface Lack {
  /** `behind`: the edge may still bring the changes. `missed`: only a copy can. */
  readonly kind: 'behind' | 'missed' | 'set aside';
  readonly origin: string;
  readonly text: string;
}

/** Returns an empty list if the node has applied the logs up to these positions. */
export function lacksOf({ name, origins }: PositionReport, needed: Positions): Lack[] {
  return Object.entries(needed).flatMap(([origin, wanted]) => {
    if (origin === name) return [];
    const { position = null, hasMissed = false, setAside = null } = origins[origin] ?? {};
    const lacks: Lack[] = [];
    if (setAside !== null && setAside.position <= wanted)
      lacks.push({ kind: 'set aside', origin, text: `${name} has ${setAside.text}` });
    if (position === null || hasMissed || wanted === endless)
      lacks.push({ kind: 'missed', origin, text: `${name} may have missed changes of ${origin}` });
    else if (position < wanted)
      lacks.push({ kind: 'behind', origin, text: `${name} has not yet applied all changes of ${origin}` });
    return lacks;
  });
}

const gapsMax = 16;

/** Begins the writer term of a node whose log ends at `position`. */
export function withWriterTerm(
  setting: WriterSetting,
  { name, number, position, epoch }: Origin & { readonly position: number; readonly epoch: number },
): WriterSetting {
  const before = setting.terms[name];
  const term: WriterTerm =
    before?.number === number ? before : { number, from: position, to: position, epoch };
  const gap = term.epoch === null && term.to < position ? [[term.to, position] as const] : [];
  const gaps = [...(term.gaps ?? []), ...gap].slice(-gapsMax);
  return { ...setting, terms: { ...setting.terms, [name]: { ...term, gaps, epoch } } };
}

/**
 * A writer term has no known end if a reporter was in a resync, or if its node has a new number. When that node is
 * whole again, it ends the term at the end of its log. Returns null if nothing changes.
 */
export function withKnownEnd(
  setting: WriterSetting,
  { name, number, position }: Origin & { readonly position: number },
): WriterSetting | null {
  const term = setting.terms[name];
  if (term?.epoch !== null || (term.number === number && term.to < endless)) return null;
  const ended = { ...(term.number === number ? term : { number, from: 0, epoch: null }), to: position };
  return { ...setting, terms: { ...setting.terms, [name]: ended } };
}

/** Records that a writer has opened, and ends the earlier writer terms of the other nodes. */
export function withOpened(
  setting: WriterSetting,
  last: NodeAtEpoch,
  {
    ends,
    applied,
    ceilingMs,
  }: { readonly ends: Positions; readonly applied: Positions; readonly ceilingMs: number },
): WriterSetting {
  const terms = Object.entries(setting.terms).map(([name, term]): [string, WriterTerm] =>
    name === last.node || term.epoch === null || term.epoch >= last.epoch
      ? [name, term]
      : [
          name,
          {
            ...term,
            epoch: null,
            to: Math.max(term.to, ends[name] ?? endless),
            handed: { position: applied[name] ?? 0, ceilingMs },
          },
        ],
  );
  const move = setting.move !== null && setting.move.epoch >= last.epoch ? setting.move : null;
  return { ...setting, move, last, terms: Object.fromEntries(terms) };
}

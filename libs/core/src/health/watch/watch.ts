/**
 * Decides which events to write when the state of a replica or an edge changes. A state counts only after it was seen
 * twice in a row, so that one late answer causes no event. Pure.
 */
import type { EventType } from '../../jobs/events/event.ts';
import type { ReplicaView } from '../status/replica-status.ts';
import type { Edge } from '../status/status.ts';

export type WatchKind = 'replica' | 'edge' | 'lag';

export interface Observation {
  readonly kind: WatchKind;
  readonly origin: number;
  readonly target: number;
  readonly state: string;
  /** Fields of the event besides the state. */
  readonly facts: Readonly<Record<string, unknown>>;
}

/** A state that differs from the last reported one. `was` is null the first time. */
export interface Transition extends Observation {
  readonly was: string | null;
}

export interface WatchEvent {
  readonly type: EventType;
  readonly body: Readonly<Record<string, unknown>>;
}

export const keyOf = ({ kind, origin, target }: Omit<Observation, 'state' | 'facts'>): string =>
  `${kind} ${origin} ${target}`;

export interface Watched {
  readonly replicas: readonly ReplicaView[];
  readonly edges: readonly Edge[];
  readonly numberOf: (name: string) => number;
  readonly lagExceededMs: number;
  /** The last reported state of each replica, edge and lag. Keys come from `keyOf`. */
  readonly emitted: ReadonlyMap<string, string>;
}

export function observe({ replicas, edges, numberOf, lagExceededMs, emitted }: Watched): Observation[] {
  const ofReplicas = replicas.map(({ id, status, lagMs, lastSync }): Observation => {
    const number = numberOf(id);
    return { kind: 'replica', origin: number, target: number, state: status, facts: { lagMs, lastSync } };
  });
  const ofEdges = edges.flatMap((edge): Observation[] => {
    const pair = { origin: numberOf(edge.from), target: numberOf(edge.to) };
    const { ms, bytes, changes, problem } = edge;
    const facts = { ms, bytes, changes, problem };
    const lag = { kind: 'lag', ...pair } as const;
    // The state `exceeded` ends only when the lag falls below half of the limit. So a lag that stays near the limit is
    // reported once.
    const over = emitted.get(keyOf(lag)) === 'exceeded' ? ms !== null && ms < lagExceededMs / 2 : null;
    const exceeded = over === null ? ms !== null && ms > lagExceededMs : !over;
    return [
      { kind: 'edge', ...pair, state: edge.state, facts },
      { ...lag, state: exceeded ? 'exceeded' : 'over', facts: { ...facts, limitMs: lagExceededMs } },
    ];
  });
  return [...ofReplicas, ...ofEdges];
}

/**
 * Returns the states to report: those that are the same as in the previous poll (`before`), but differ from what was
 * reported last. Updates `before` to the current states.
 */
export function debounced(
  observations: readonly Observation[],
  before: Map<string, string>,
  emitted: Watched['emitted'],
): Observation[] {
  return observations.filter((observation) => {
    const key = keyOf(observation);
    const same = before.get(key) === observation.state;
    before.set(key, observation.state);
    return same && emitted.get(key) !== observation.state;
  });
}

/**
 * Returns the event for a transition. There is none (null) if an edge enters a state other than `active`, or if a lag
 * is within its limit when it is first seen.
 */
export function eventOf({ kind, origin, target, state, was, facts }: Transition): WatchEvent | null {
  switch (kind) {
    case 'replica':
      return { type: 'replica-status', body: { replica: target, status: state, was, ...facts } };
    case 'edge':
      return state === 'active'
        ? { type: 'synced', body: { from: origin, to: target, was, ...facts } }
        : null;
    case 'lag':
      return was === null && state === 'over'
        ? null
        : { type: 'lag-exceeded', body: { from: origin, to: target, happened: state, ...facts } };
  }
}

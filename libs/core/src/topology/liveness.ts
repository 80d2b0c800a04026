/**
 * How the leader decides that a node is suspect, down, returning or up again. It uses the answers to its Raft
 * heartbeats. Each leader begins with a new `LivenessWatch`. State that must survive a change of leader is in the
 * topology. Pure.
 *
 *     up -> suspect -> down -> returning -> up        suspect -> returning        returning -> down
 *
 * Invariant: the silence of a node is counted only while a majority answers the leader, and each check adds at most two
 * heartbeat intervals. So a leader that is new, was frozen or was cut off does not blame the others for its own
 * silence.
 */
import { backoffMs } from '../platform/backoff.ts';
import type { Liveness } from './topology.ts';

export interface LivenessSettings {
  readonly failureTimeoutMs: number;
  /** The time between two heartbeats of the Raft group. The caller checks liveness about as often. */
  readonly heartbeatIntervalMs: number;
}

/** The usual delay of a node is taken from this many gaps between its answers. */
const gapsMax = 100;
/** A silence is unusual if it is this many standard deviations longer than the mean gap. */
const deviations = 4;
/** The silence limit of a slow node is at most this many times `shortestLimitMs`. */
const limitTimesMax = 6;
/** A suspect node is declared down after it was silent for this many times its silence limit. */
const downTimes = 2;
/** The time that a node must answer before it may return is at most this many times `shortestLimitMs`. */
const steadyTimesMax = 16;
/** After a node was up for this long, its failures are forgotten. */
const forgottenAfterMs = 600_000;

/** The lowest silence limit: the failure timeout, or five heartbeat intervals if that is longer. */
const shortestLimitMs = ({ failureTimeoutMs, heartbeatIntervalMs }: LivenessSettings): number =>
  Math.max(failureTimeoutMs, 5 * heartbeatIntervalMs);

/** How long a node may be silent before it is suspect. `gaps` are the times between its recent answers. */
export function silenceLimitMs(gaps: readonly number[], settings: LivenessSettings): number {
  const meanOf = (values: readonly number[]): number =>
    values.reduce((sum, value) => sum + value, 0) / Math.max(1, values.length);
  const mean = meanOf(gaps);
  const deviation = Math.sqrt(meanOf(gaps.map((gap) => (gap - mean) ** 2)));
  const shortest = shortestLimitMs(settings);
  return Math.min(limitTimesMax * shortest, Math.max(shortest, mean + deviations * deviation));
}

/** How long a node must answer before it may return. The time doubles with each failure after the first. */
export function steadyNeededMs(failures: number, settings: LivenessSettings): number {
  const firstMs = shortestLimitMs(settings);
  return failures <= 1 ? 0 : backoffMs({ firstMs, maxMs: steadyTimesMax * firstMs }, failures - 2);
}

/** Returns the node's liveness entry after the leader has decided on `state`. */
export function changedLiveness(
  before: Liveness | undefined,
  state: Liveness['state'],
  at: string,
): Liveness {
  const { state: was = 'up', since = at, failures = 0 } = before ?? {};
  const fails = (was === 'up' || was === 'returning') && (state === 'suspect' || state === 'down');
  const isForgotten = was === 'up' && Date.parse(at) - Date.parse(since) > forgottenAfterMs;
  return { state, since: at, failures: (isForgotten ? 0 : failures) + Number(fails) };
}

interface Heard {
  readonly gaps: number[];
  /** Null if this leader has had no answer yet. */
  atMs: number | null;
  /** Whether the node has answered since the last check. */
  hasAnswered: boolean;
  silentMs: number;
  /** For how long the node has answered without exceeding its silence limit. Null if it does not answer. */
  steadyMs: number | null;
}

export interface Group {
  /** The leader and all nodes to which it sends heartbeats. */
  readonly members: readonly number[];
  readonly voters: readonly number[];
  readonly liveness: ReadonlyMap<string, Liveness>;
  /** Only asked about nodes that are returning. */
  readonly hasCaughtUp: (member: number, liveness: Liveness) => boolean;
}

export interface Verdict {
  readonly member: number;
  readonly was: Liveness['state'];
  readonly state: Liveness['state'];
  readonly silentMs: number;
  readonly limitMs: number;
}

export class LivenessWatch {
  readonly #leader: number;
  readonly #settings: LivenessSettings;
  readonly #stepMsMax: number;
  readonly #heard = new Map<number, Heard>();
  /** The last moment at which a majority is known to have answered. */
  #majorityAtMs: number;

  constructor(leader: number, settings: LivenessSettings, nowMs: number) {
    this.#leader = leader;
    this.#settings = settings;
    this.#stepMsMax = 2 * settings.heartbeatIntervalMs;
    this.#majorityAtMs = nowMs;
  }

  answered(member: number, nowMs: number): void {
    const heard = this.#of(member);
    // Record the gap to learn the node's usual delay. Leave out outages, and time in which the leader heard nobody.
    if (heard.atMs !== null && heard.silentMs <= downTimes * silenceLimitMs(heard.gaps, this.#settings))
      heard.gaps.push(Math.min(nowMs - heard.atMs, heard.silentMs + this.#stepMsMax));
    if (heard.gaps.length > gapsMax) heard.gaps.shift();
    Object.assign(heard, { atMs: nowMs, hasAnswered: true, silentMs: 0 });
  }

  /** Returns the changes of liveness that are due. Each is returned again until `liveness` has it. */
  check({ members, voters, liveness, hasCaughtUp }: Group, nowMs: number): Verdict[] {
    this.answered(this.#leader, nowMs);
    const stepMs = this.#step(voters);
    if (stepMs === 0) return [];
    return members.flatMap((member) => {
      const heard = this.#of(member);
      const { hasAnswered } = heard;
      const limitMs = silenceLimitMs(heard.gaps, this.#settings);
      const silentMs = hasAnswered ? 0 : Math.min(heard.silentMs + stepMs, nowMs - (heard.atMs ?? -Infinity));
      const steadyMs = heard.steadyMs === null ? (hasAnswered ? 0 : null) : heard.steadyMs + stepMs;
      Object.assign(heard, { hasAnswered: false, silentMs, steadyMs: silentMs > limitMs ? null : steadyMs });
      const known = liveness.get(String(member));
      const was = known?.state ?? 'up';
      const verdict = (state: Liveness['state']): Verdict[] => [{ member, was, state, silentMs, limitMs }];
      if (known === undefined || was === 'up') return silentMs > limitMs ? verdict('suspect') : [];
      if (was === 'returning') {
        if (silentMs > limitMs) return verdict('down');
        return hasAnswered && hasCaughtUp(member, known) ? verdict('up') : [];
      }
      if (hasAnswered && steadyMs! >= steadyNeededMs(known.failures, this.#settings))
        return verdict('returning');
      return was === 'suspect' && silentMs > downTimes * limitMs ? verdict('down') : [];
    });
  }

  /** How much of the time since the last check counts as silence: only the time in which a majority has answered. */
  #step(voters: readonly number[]): number {
    const latest = voters.map((voter) => this.#of(voter).atMs ?? 0).toSorted((a, b) => b - a);
    const before = this.#majorityAtMs;
    this.#majorityAtMs = Math.max(before, latest[Math.floor(voters.length / 2)] ?? 0);
    return Math.min(this.#majorityAtMs - before, this.#stepMsMax);
  }

  #of(member: number): Heard {
    const nothing = { gaps: [], atMs: null, hasAnswered: false, silentMs: 0, steadyMs: null };
    const heard = this.#heard.get(member) ?? nothing;
    this.#heard.set(member, heard);
    return heard;
  }
}

/** Settings of RaftNode, in units of time instead of ticks. Pure. */
import { raftDefaults, type RaftSettings } from './core/settings.ts';

export interface RaftNodeSettings {
  readonly heartbeatIntervalMs: number;
  /** A follower starts an election if it has not heard from a leader for a random time between these two. */
  readonly electionTimeoutMinMs: number;
  readonly electionTimeoutMaxMs: number;
  readonly maxEntriesPerAppend: number;
  /** After so many entries the state machine is stored as a whole, and older entries are deleted. */
  readonly snapshotThreshold: number;
  /** A snapshot is also taken after commands of this total size. The log holds up to about twice this size. */
  readonly snapshotBytes: number;
  /** How long calls wait for a leader and a majority. */
  readonly requestTimeoutMs: number;
}

export const raftNodeDefaults: RaftNodeSettings = {
  heartbeatIntervalMs: 100,
  electionTimeoutMinMs: 1_000,
  electionTimeoutMaxMs: 2_000,
  maxEntriesPerAppend: raftDefaults.appendEntriesMax,
  snapshotThreshold: 10_000,
  snapshotBytes: 32 << 20,
  requestTimeoutMs: 10_000,
};

/** Ticks are short even if heartbeats are rare. Otherwise nodes would often choose the same election timeout. */
const tickMsMax = 100;
const heartbeatTicks = ({ heartbeatIntervalMs }: RaftNodeSettings): number =>
  Math.ceil(heartbeatIntervalMs / tickMsMax);
export const tickMs = (settings: RaftNodeSettings): number =>
  settings.heartbeatIntervalMs / heartbeatTicks(settings);

export const coreSettings = (settings: RaftNodeSettings): RaftSettings => ({
  ...raftDefaults,
  heartbeatTicks: heartbeatTicks(settings),
  electionTicks: Math.ceil(settings.electionTimeoutMinMs / tickMs(settings)),
  appendEntriesMax: settings.maxEntriesPerAppend,
});

/** Chooses an election timeout, in ticks. `chance` is a random number from 0 up to 1. */
export const electionTicks = (settings: RaftNodeSettings, chance: number): number => {
  const { electionTimeoutMinMs: min, electionTimeoutMaxMs: max } = settings;
  return Math.ceil((min + chance * (max - min)) / tickMs(settings));
};

/** Applies a proposal of either kind to the topology and the leases. machine.pg.ts stores the result. Pure. */
import {
  decideLeases,
  isLeaseCommand,
  generationsLeap,
  noLeases,
  type LeaseCommand,
  type LeaseState,
} from './lease-state.ts';
import { decide, type TopologyProposal } from './decide.ts';
import { generationSetting, lastNodeChange, withEntry, type Generation, type Topology } from './topology.ts';

export type Proposal = TopologyProposal | LeaseCommand;

export interface MachineState {
  readonly topology: Topology;
  readonly leases: LeaseState;
}

export function nextMachineState(
  { topology, leases }: MachineState,
  proposal: Proposal,
  index: number,
): MachineState {
  if (isLeaseCommand(proposal)) return { topology, leases: decideLeases(leases, proposal, index) };
  const next = decide(topology, proposal, index);
  // A node may get a topology before its log does. So only the lease index can show that it has applied the change.
  return { topology: next, leases: lastNodeChange(next) === index ? { ...leases, index } : leases };
}

/**
 * The state with which a new generation begins (raft/core/recovery.ts). Both parts get its index, so that they
 * replace what a node of the old generation has. All leases end, because lost commands may have given them to others.
 */
export function inNewGeneration(
  { topology, leases }: MachineState,
  index: number,
  leaps: number,
): MachineState {
  const value: Generation = { index, isEverywhere: false };
  const revision = (topology.settings.get(generationSetting)?.revision ?? 0) + 1;
  const settings = withEntry(topology.settings, generationSetting, { value, revision, by: 'pgquorum' });
  return {
    topology: { ...topology, index, settings },
    leases: { ...noLeases, index, generations: leases.generations + leaps * generationsLeap },
  };
}

/** Applies a topology proposal or a lease command to the state. control/machine.pg.ts stores the result. Pure. */
import { writerLease } from '../tables/writers.ts';
import {
  decideLeases,
  isLeaseCommand,
  generationsLeap,
  noLeases,
  type LeaseCommand,
  type LeaseState,
} from './lease-state.ts';
import { decide, type TopologyProposal } from './decide.ts';
import { eraSetting, lastNodeChange, withEntry, type Era, type Topology } from './topology.ts';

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
  const { writerEpoch } = proposal;
  if (writerEpoch !== undefined && writerEpoch !== leases.leases.get(writerLease)?.epoch)
    return { topology, leases };
  const next = decide(topology, proposal, index);
  // A change of the nodes also raises the log index of the leases. Only that index proves that a node has applied the
  // change, because other processes may store a topology on the node before its Raft log has reached that topology.
  return { topology: next, leases: lastNodeChange(next) === index ? { ...leases, index } : leases };
}

/**
 * The state with which a new Raft era begins (raft/core/recovery.ts). The topology and the leases both get the
 * first log index of that era, so that they replace the state of any node from the old era. All leases
 * end, because lost commands may have given them to others.
 */
export function inNewEra({ topology, leases }: MachineState, index: number, leaps: number): MachineState {
  const value: Era = { index, isEverywhere: false };
  const revision = (topology.settings.get(eraSetting)?.revision ?? 0) + 1;
  const settings = withEntry(topology.settings, eraSetting, { value, revision, by: 'pgquorum' });
  return {
    topology: { ...topology, index, settings },
    leases: {
      ...noLeases,
      index,
      generations: leases.generations + leaps * generationsLeap,
      ceilingMs: leases.ceilingMs,
    },
  };
}

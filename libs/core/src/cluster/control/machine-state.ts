/** Applies a proposal of either kind to the topology and the leases. machine.pg.ts stores the result. Pure. */
import { decideLeases, isLeaseCommand, type LeaseCommand, type LeaseState } from '../leases/state.ts';
import { decide, type TopologyProposal } from './decide.ts';
import { lastNodeChange, type Topology } from './topology.ts';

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
  // A topology may reach a node ahead of its log. So only the leases can show that it has applied the change.
  return { topology: next, leases: lastNodeChange(next) === index ? { ...leases, index } : leases };
}

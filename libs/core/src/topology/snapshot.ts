/** The snapshot of the Raft log: the topology, the leases and the decisions about transactions, as JSON. Pure. */
import { noLeases, restoredLeases, storedLeases, type LeaseState, type StoredLeases } from './lease-state.ts';
import { allParts, topologyOf, type Topology, type TopologyPart } from './topology.ts';
import { noDecisions, type StoredDecisions } from './transaction-state.ts';

export const snapshotOf = (
  topology: Topology,
  leases: LeaseState = { ...noLeases, index: topology.index },
  transactions: StoredDecisions = noDecisions,
): Buffer =>
  Buffer.from(JSON.stringify([topology.index, allParts(topology), storedLeases(leases), transactions]));

export function fromSnapshot(data: Uint8Array): {
  topology: Topology;
  leases: LeaseState;
  transactions: StoredDecisions;
} {
  const [index, parts, leases, transactions] = JSON.parse(Buffer.from(data).toString()) as [
    number,
    TopologyPart[],
    StoredLeases,
    StoredDecisions,
  ];
  return { topology: topologyOf(index, parts), leases: restoredLeases(leases), transactions };
}

/**
 * The state machine of a node's Raft member: the topology, the leases and the decisions about transactions. It keeps
 * them in memory, and writes each change to the node's tables. Leases and transactions change far more often, so they
 * are stored apart from the topology. That way they neither wake the readers of the topology, nor push older decisions
 * out of the topology's history.
 */
import type pg from 'pg';
import type { StateMachine } from '../../raft/ports.ts';
import { noLeases } from '../lease-state.ts';
import { storeLeases } from './lease-tables.pg.ts';
import { inNewEra, nextMachineState, type Proposal } from '../machine-state.ts';
import { storeTopology } from './tables.pg.ts';
import { storeDecisionChanges, storeDecisions } from './transaction-tables.pg.ts';
import { isTransactionCommand, TransactionDecisions, type TransactionCommand } from '../transaction-state.ts';
import { fromSnapshot, snapshotOf } from '../snapshot.ts';
import { noTopology, type Topology } from '../topology.ts';
import { clusterVersion, commandOf, versionNeeded } from '../cluster-version.ts';
import { programVersions, tooOld } from '../../platform/config/versions.ts';

/** The log index up to which the node's tables have each part of the state. */
export interface Stored {
  readonly topology: number;
  readonly leases: number;
  readonly transactions: number;
}

/**
 * Throws if the cluster version is too new for this program. An old cluster version is accepted, because after a start
 * the log is replayed from an old snapshot.
 */
function stopIfTooOld(topology: Topology): void {
  const version = clusterVersion(topology);
  if (version > programVersions.newest) throw tooOld(`the cluster has version ${version}`);
}

export class ControlMachine implements StateMachine {
  topology = noTopology;
  leases = noLeases;
  transactions = new TransactionDecisions();
  readonly #client: pg.Client;
  /**
   * The log indexes that the tables had when this member started. The log is replayed from the last snapshot, and
   * entries up to these indexes are not stored again.
   */
  readonly #atStart: Stored;

  constructor(client: pg.Client, stored: Stored) {
    this.#client = client;
    this.#atStart = stored;
  }

  async apply(command: Uint8Array, index: number): Promise<void> {
    const proposal = JSON.parse(Buffer.from(command).toString()) as Proposal | TransactionCommand;
    versionNeeded(commandOf(proposal)); // throws if the command is unknown
    if (isTransactionCommand(proposal)) {
      const changes = this.transactions.apply(proposal, index, this);
      if (index > this.#atStart.transactions) await storeDecisionChanges(this.#client, index, changes);
      return;
    }
    const { topology, leases } = this;
    const next = nextMachineState(this, proposal, index);
    stopIfTooOld(next.topology);
    ({ topology: this.topology, leases: this.leases } = next);
    if (this.leases !== leases && index > this.#atStart.leases)
      await storeLeases(this.#client, this.leases, leases);
    if (this.topology !== topology && index > this.#atStart.topology)
      await storeTopology(this.#client, this.topology, topology);
  }

  /**
   * Begins a new Raft era (raft/core/recovery.ts). Rewrites the tables as a whole, because they may still have
   * the effects of commands that the log has lost.
   */
  async beginEra(index: number, leaps: number): Promise<void> {
    ({ topology: this.topology, leases: this.leases } = inNewEra(this, index, leaps));
    this.transactions = new TransactionDecisions({ ...this.transactions.stored, index });
    await this.#storeAll();
  }

  snapshot(): Uint8Array {
    return snapshotOf(this.topology, this.leases, this.transactions.stored);
  }

  async restore(snapshot: Uint8Array): Promise<void> {
    const { topology, leases, transactions } = fromSnapshot(snapshot);
    stopIfTooOld(topology);
    this.topology = topology;
    this.leases = leases;
    this.transactions = new TransactionDecisions(transactions);
    await this.#storeAll();
  }

  /** The leases are stored last, because their index shows how far the node has applied the log. */
  async #storeAll(): Promise<void> {
    if (this.transactions.index > this.#atStart.transactions)
      await storeDecisions(this.#client, this.transactions.stored);
    if (this.topology.index > this.#atStart.topology) await storeTopology(this.#client, this.topology);
    if (this.leases.index > this.#atStart.leases) await storeLeases(this.#client, this.leases);
  }
}

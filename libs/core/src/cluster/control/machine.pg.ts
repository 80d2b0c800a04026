/**
 * The state machine of a node's Raft member: the topology and the leases. It keeps both in memory, and writes each
 * change to the node's tables. They are apart because leases change far more often: those who follow the topology do
 * not wake for them, and they do not push decisions out of the history.
 */
import type pg from 'pg';
import type { StateMachine } from '../../raft/ports.ts';
import { noLeases } from '../topology/lease-state.ts';
import { storeLeases } from './lease-tables.pg.ts';
import { inNewGeneration, nextMachineState, type Proposal } from '../topology/machine-state.ts';
import { storeTopology } from './tables.pg.ts';
import { fromSnapshot, noTopology, snapshotOf } from '../topology/topology.ts';

/** The indexes that the tables have. */
export interface Stored {
  readonly topology: number;
  readonly leases: number;
}

export class ControlMachine implements StateMachine {
  topology = noTopology;
  leases = noLeases;
  readonly #client: pg.Client;
  /** After a start, the log is applied again from the last snapshot. The tables already have most of that. */
  readonly #atStart: Stored;

  constructor(client: pg.Client, stored: Stored) {
    this.#client = client;
    this.#atStart = stored;
  }

  async apply(command: Uint8Array, index: number): Promise<void> {
    const proposal = JSON.parse(Buffer.from(command).toString()) as Proposal;
    const { topology, leases } = this;
    ({ topology: this.topology, leases: this.leases } = nextMachineState(this, proposal, index));
    if (this.leases !== leases && index > this.#atStart.leases)
      await storeLeases(this.#client, this.leases, leases);
    if (this.topology !== topology && index > this.#atStart.topology)
      await storeTopology(this.#client, this.topology, topology);
  }

  /** The tables may have lost commands under the same indexes as this state, so they are replaced as a whole. */
  async beginGeneration(index: number, leaps: number): Promise<void> {
    ({ topology: this.topology, leases: this.leases } = inNewGeneration(this, index, leaps));
    await this.#storeAll();
  }

  snapshot(): Uint8Array {
    return snapshotOf(this.topology, this.leases);
  }

  async restore(snapshot: Uint8Array): Promise<void> {
    ({ topology: this.topology, leases: this.leases } = fromSnapshot(snapshot));
    await this.#storeAll();
  }

  async #storeAll(): Promise<void> {
    if (this.topology.index > this.#atStart.topology) await storeTopology(this.#client, this.topology);
    if (this.leases.index > this.#atStart.leases) await storeLeases(this.#client, this.leases);
  }
}

/**
 * Reads the state of the control plane for callers that ask often. Each reading sends one small statement to each node
 * and witness, and fetches the topology only if that has changed. The result is cached for a moment, and all callers
 * share it. So the load on the databases does not grow with the number of calls, and there is none without calls.
 */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import type { Nodes } from '../../nodes/index.pg.ts';
import { ControlConnections, readTopology } from '../../topology/index.pg.ts';
import {
  nodeNamed,
  noTopology,
  witnessesOf,
  type MemberStatus,
  type TopologyNode,
} from '../../topology/index.ts';
import { readReport } from '../status/report.pg.ts';
import type { ControlState, MemberReport } from './views.ts';

const keptMs = 250;

type Client = Pick<pg.ClientBase, 'query'>;
type Answer = MemberReport & Pick<MemberStatus, 'name'> & { readonly client: Client };

export interface ControlReading extends ControlState {
  /** When the reading began, by `monotonicMs()`. It shows everything that happened before this time. */
  readonly beganMs: number;
}

export class ControlBoard {
  readonly #nodes: Nodes;
  /** Connections to witnesses only. Nodes are queried through their `statusPool`. */
  readonly #connections: ControlConnections;
  #witnesses: readonly TopologyNode[] = [];
  /** Witnesses whose last query has failed. The value is true while a new query runs. Readings do not wait for them. */
  readonly #silent = new Map<string, boolean>();
  #topology = noTopology;
  #kept: { readonly reading: ControlReading; readonly untilMs: number } | null = null;
  #reading: Promise<ControlReading> | null = null;

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
    this.#connections = new ControlConnections(nodes.all.map(({ address }) => address));
  }

  /** Throws `replicas_unavailable` if nobody answers. */
  read(): Promise<ControlReading> {
    if (this.#kept !== null && monotonicMs() < this.#kept.untilMs) return Promise.resolve(this.#kept.reading);
    this.#reading ??= this.#readAll().finally(() => (this.#reading = null));
    return this.#reading;
  }

  async close(): Promise<void> {
    await this.#reading?.catch(() => undefined); // its callers get the error
    await this.#connections[Symbol.asyncDispose]();
  }

  async #readAll(): Promise<ControlReading> {
    const beganMs = monotonicMs();
    const up = this.#nodes.all.filter(({ isUp }) => isUp);
    const ofNodes = await Promise.all(up.map(({ name, statusPool }) => ask(name, statusPool)));
    await this.#follow(ofNodes);
    const ofWitnesses = await Promise.all(this.#witnesses.map((witness) => this.#askWitness(witness)));
    await this.#follow(ofWitnesses);
    const topology = this.#topology;
    const reports = [...ofNodes, ...ofWitnesses].flatMap((answer) =>
      answer !== null && nodeNamed(topology, answer.name)?.member === answer.member ? [answer] : [],
    );
    if (reports.length === 0) throw new PgquorumError('replicas_unavailable', 'no node can be reached');
    const reading = { topology, reports, beganMs };
    this.#kept = { reading, untilMs: monotonicMs() + keptMs };
    return reading;
  }

  /** Reads the topology from a node that has a newer one. */
  async #follow(answers: readonly (Answer | null)[]): Promise<void> {
    for (const answer of answers) {
      if (answer === null || answer.index <= this.#topology.index) continue;
      const found = await readTopology(answer.client).catch(() => noTopology); // the next one is asked
      if (found.index > this.#topology.index) this.#topology = found;
    }
    const gone = this.#witnesses.filter(
      ({ name, member }) => nodeNamed(this.#topology, name)?.member !== member,
    );
    this.#witnesses = witnessesOf(this.#topology);
    for (const { name } of gone) {
      this.#silent.delete(name);
      await this.#connections.close(name);
    }
  }

  async #askWitness(witness: TopologyNode): Promise<Answer | null> {
    const { name } = witness;
    const query = async (): Promise<Answer | null> => {
      const answer = await this.#connections.on(this.#connections.addressOf(witness)).then(
        (client) => ask(name, client),
        () => null,
      );
      if (answer === null) await this.#connections.close(name);
      if (answer === null) this.#silent.set(name, false);
      else this.#silent.delete(name);
      return answer;
    };
    if (!this.#silent.has(name)) return query();
    if (this.#silent.get(name) === false) {
      this.#silent.set(name, true);
      void query();
    }
    return null;
  }
}

/** Returns null if the database does not answer, or is not the Raft member with this name. Health reports why. */
async function ask(name: string, client: Client): Promise<Answer | null> {
  try {
    const { member, jobs } = await readReport(client, ['member', 'jobs']);
    return member?.name === name ? { ...member, jobs, client } : null;
  } catch {
    return null;
  }
}

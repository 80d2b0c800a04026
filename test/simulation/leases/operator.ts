/** Adds and removes nodes, with the commands and checks of control/store.pg.ts. */
import type { Command } from '#core/topology/decide.ts';
import { nodeNamed, type Topology } from '#core/topology/topology.ts';
import type { Database } from './database.ts';
import type { Process } from './time.ts';
import type { World } from './world.ts';

export const described = (name: string, role: 'voter' | 'learner') => ({
  name,
  role,
  zone: 'z',
  weight: 1,
  url: name,
});

const nodesMin = 3;
const nodesMax = 6;
const votersMin = 3;
const againMs = 200;

export class Operator {
  readonly process: Process;
  isWorking = false;
  isRemovingLost = false;
  readonly #world: World;
  #proposals = 0;

  constructor(world: World) {
    this.#world = world;
    this.process = world.newProcess('operator');
  }

  /** Adds or removes up to two nodes, one after the other. */
  changeNodes(): void {
    if (this.isWorking) return;
    const { random } = this.#world;
    const count = (): number => this.#world.nodes.length;
    const adds = count() === nodesMin || (count() < nodesMax && random.chance(30));
    this.isWorking = true;
    this.process.start(async () => {
      for (let left = random.between(1, 2); left > 0; left -= 1)
        if (adds && count() < nodesMax) await this.add();
        else if (!adds && count() > nodesMin)
          await this.remove(this.#anySpare(), {
            lost: !this.#world.hasLoss && !this.#world.hasAbsence && random.chance(40),
          });
      this.isWorking = false;
    });
  }

  get #topology(): Topology {
    return this.#world.laws.decided.topology;
  }

  async add(role: 'voter' | 'learner' = this.#world.random.chance(70) ? 'voter' : 'learner'): Promise<void> {
    const world = this.#world;
    const name = `n${this.#topology.nodes.size + 1}`;
    world.expectNode(name);
    await this.#decide({ kind: 'add-node', ...described(name, role) });
    await this.#decide({ kind: 'activate-node', name });
    world.note('join', name);
  }

  #anySpare(): Database {
    const { nodes } = this.#world;
    const votes = ({ name }: Database): boolean => nodeNamed(this.#topology, name)!.role === 'voter';
    return this.#world.pick(nodes.filter((node) => !votes(node) || nodes.filter(votes).length > votersMin));
  }

  /** Removes a node. A node that is declared lost stops permanently. A node that leaves normally keeps answering. */
  async remove(database: Database, { lost }: { readonly lost: boolean }): Promise<void> {
    const world = this.#world;
    const { name, number } = database;
    world.troubleWith(name, Infinity);
    this.isRemovingLost = lost;
    await this.#decide(
      { kind: 'begin-removal', name, lost, job: name },
      () => lost && world.destroy(database),
    );
    const isOut = async (): Promise<boolean> =>
      (lost || (await this.#spread()).includes(number)) &&
      !nodeNamed(this.#topology, name)!.votes &&
      world.nodes.some(({ member }) => member?.isLeader === true && !member.voters.includes(number));
    while (!(await isOut())) await this.process.pause(againMs);
    await this.#decide({ kind: 'remove-node', name, job: name });
    this.isRemovingLost = false;
    world.note(lost ? 'lost node' : 'removal', name);
  }

  async #decide(command: Command, decided?: () => void): Promise<void> {
    const world = this.#world;
    const proposal = { id: `${(this.#proposals += 1)}`, by: 'operator', at: '', command };
    while (!this.#topology.history.has(proposal.id)) {
      world.pick(world.nodes).member?.propose(proposal);
      await this.process.pause(againMs);
    }
    const { refusal } = this.#topology.history.get(proposal.id)!;
    if (refusal !== null) throw new Error(refusal.detail);
    decided?.();
    await this.#spread();
  }

  /**
   * Stores the topology on all reachable nodes, before their Raft logs deliver it. Returns the numbers of these nodes.
   */
  async #spread(): Promise<number[]> {
    const topology = this.#topology;
    const having = this.#world.nodes.map(async (database) => {
      const store = this.#world.ask<number>(this.process, database.name, (answer) => {
        database.storeTopology(topology);
        answer(database.number);
      });
      return (await this.process.within(againMs, store)) ?? [];
    });
    return (await Promise.all(having)).flat();
  }
}

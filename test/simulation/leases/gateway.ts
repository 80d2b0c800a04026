/** A gateway: it holds leases for clients, and writes at QUORUM as quorum/writes/quorum-replicator.ts does. */
import type { Fence } from '#core/topology/lease-names.ts';
import { RenewedLeases } from '#core/leases/renewals.ts';
import { Fencing } from '#core/quorum/writes/fencing.ts';
import { isMet } from '#core/model/consistency.ts';
import type { Write } from './laws.ts';
import { unlessUnavailable } from './network.ts';
import type { Process } from './time.ts';
import type { World } from './world.ts';

const writtenWithinMs = 5000;

export class Gateway {
  readonly process: Process;
  readonly leases: RenewedLeases;
  readonly #world: World;
  readonly #fencingFor: (replicas: readonly string[]) => Fencing;

  constructor(world: World) {
    this.#world = world;
    this.process = world.newProcess('gateway');
    const network = world.networkOf(this.process);
    this.leases = new RenewedLeases(network);
    const fencing = new Fencing(this.leases.reader, network.timers);
    this.#fencingFor = world.mistake.fencing?.(this.leases.reader, network) ?? (() => fencing);
  }

  /** Sends the request of a client to this gateway. Returns undefined after an error, or if no answer comes in time. */
  call<T>(client: Process, withinMs: number, work: () => Promise<T>): Promise<T | undefined> {
    const { routes } = this.#world;
    const { promise, resolve } = Promise.withResolvers<T | undefined>();
    routes.send(client.name, this.process.name, () =>
      this.process.start(async () => {
        const answer = await unlessUnavailable(work());
        routes.send(this.process.name, client.name, () => client.run(() => resolve(answer)));
      }),
    );
    return client.within(withinMs, promise);
  }

  /** Returns whether the write is acknowledged. */
  async write(write: Write): Promise<boolean> {
    const { laws, random } = this.#world;
    const { replicas } = write;
    const fencing = this.#fencingFor(replicas);
    await fencing.checkLease(write);
    const coordinator = replicas[random.below(replicas.length)]!;
    const commit = this.#world.transact(this.process, coordinator, write, () =>
      laws.stored(write, coordinator),
    );
    if ((await this.process.within(writtenWithinMs, commit)) !== true) return false;
    const holders = new Set([coordinator]);
    const met = Promise.withResolvers<true>();
    for (const name of replicas.filter((replica) => replica !== coordinator))
      void this.#world
        .ask<void>(this.process, name, (answer) => answer(laws.stored(write, name)))
        .then(() => isMet('quorum', [replicas], holders.add(name)) && met.resolve(true));
    if ((await this.process.within(writtenWithinMs, met.promise)) !== true) return false;
    const [refusal] = await fencing.confirmLeases(write, [{ acks: [...holders] }]);
    if (refusal?.code === 'fenced') this.#world.note('write fenced after its commit');
    return refusal === null;
  }

  async check(fence: Fence): Promise<void> {
    const { laws } = this.#world;
    const isLate = laws.isLate(fence);
    const isConfirmed = (await this.leases.reader.get(fence.resource))?.epoch === fence.epoch;
    const what = `epoch ${fence.epoch} of ${fence.resource} is read after the next grant`;
    laws.require('fresh reads', !(isLate && isConfirmed), what);
  }
}

/**
 * Simulated programs that acquire leases. Some have their own session, and some renew through gateways. They misbehave
 * on purpose: they keep writing with the epochs of leases that they have lost.
 */
import type { Fence } from '#core/topology/lease-names.ts';
import { LeaseStore } from '#core/leases/store.ts';
import { sessionTtlMsMax } from './laws.ts';
import { unlessUnavailable } from './network.ts';
import type { Process } from './time.ts';
import type { World } from './world.ts';

export const resources = ['job', 'index'];
const answeredWithinMs = 3000;
const fencesMax = 3;

export abstract class Holder {
  readonly process: Process;
  isWorking = true;
  protected readonly world: World;
  protected readonly ttlMs: number;
  /** The last leases of this holder, the newest first. */
  #fences: Fence[] = [];

  constructor(world: World, kind: string) {
    this.world = world;
    this.process = world.newProcess(kind);
    this.ttlMs = world.pick([1000, sessionTtlMsMax]);
  }

  /** Acquires leases and writes, until the simulation stops injecting faults. */
  work(): this {
    const { world, process } = this;
    process.start(async () => {
      while (!world.isCalm) {
        await process.pause(world.random.below(600));
        const waitMs = world.pick([0, 500, 4000, 4000]);
        await this.use(world.pick(resources), { waitMs, forMs: world.pick([100, 600, 2000, 8000]) });
      }
      this.isWorking = false;
    });
    process.start(async () => {
      while (!world.isCalm) {
        await process.pause(world.random.between(30, 400));
        if (this.#fences.length === 0) continue;
        const fence = world.random.chance(70) ? this.#fences[0]! : world.pick(this.#fences);
        process.start(() => this.#write(fence));
      }
    });
    return this;
  }

  /** Acquires the lease and holds it for `forMs`. Returns whether it was granted and not lost during that time. */
  abstract use(
    resource: string,
    times: { readonly waitMs: number; readonly forMs: number },
  ): Promise<boolean>;

  protected granted({ resource, epoch }: { readonly resource: string; readonly epoch: string }): void {
    const fence = { resource, epoch: Number(epoch) };
    this.world.laws.granted(fence, this.process.name);
    this.#fences = [fence, ...this.#fences].slice(0, fencesMax);
  }

  /** Decides at random whether to hand the lease over. If so, returns a holder that waits for it. */
  protected successor(resource: string): string | undefined {
    const { laws, random } = this.world;
    return random.chance(40) ? laws.decided.leases.leases.get(resource)?.waiting.at(-1)?.holder : undefined;
  }

  async #write(fence: Fence): Promise<void> {
    const { world, process } = this;
    const gateway = world.pick(world.gateways);
    const dice = world.random.below(100);
    if (dice < 30) {
      const isCommitted = await world.transact(process, world.pick(world.nodes).name, fence);
      world.note(isCommitted ? 'commit by SQL' : 'refusal by SQL');
    } else if (dice < 40) await gateway.call(process, answeredWithinMs, () => gateway.check(fence));
    else {
      const write = world.laws.begin(fence, world.replicasOfAnyShard());
      await gateway.call(process, answeredWithinMs, async () => {
        if (await gateway.write(write)) world.laws.acknowledged(write);
      });
    }
  }
}

export class SessionHolder extends Holder {
  readonly #store: LeaseStore;

  constructor(world: World) {
    super(world, 'holder');
    this.#store = new LeaseStore(world.networkOf(this.process), {
      holder: this.process.name,
      ttlMs: this.ttlMs,
    });
  }

  async use(resource: string, { waitMs, forMs }: { waitMs: number; forMs: number }): Promise<boolean> {
    const { world, process } = this;
    const outcome = await unlessUnavailable(this.#store.acquire(resource, { waitMs }));
    // Sometimes release the lease of another holder, as an operator would.
    if (outcome?.kind === 'held' && !world.isCalm && world.random.chance(15))
      await unlessUnavailable(this.#store.release(resource, outcome.by.epoch));
    if (outcome?.kind !== 'granted') return false;
    const { lease } = outcome;
    this.granted(lease);
    world.laws.believes({ process, lease, ttlMs: this.ttlMs });
    await process.pause(forMs, lease.signal);
    const { isHeld } = lease;
    const to = this.successor(resource);
    if (to !== undefined && (await unlessUnavailable(lease.transfer(to)))?.kind === 'held')
      world.note('transfer', `${resource} to ${to}`);
    await lease.release();
    return isHeld;
  }
}

export class RenewingHolder extends Holder {
  #requests = 0;

  constructor(world: World) {
    super(world, 'client');
  }

  async use(resource: string, { waitMs, forMs }: { waitMs: number; forMs: number }): Promise<boolean> {
    const { world, process, ttlMs } = this;
    const call = <T>(withinMs: number, work: (leases: World['gateways'][number]['leases']) => Promise<T>) => {
      const gateway = world.pick(world.gateways);
      return gateway.call(process, withinMs, () => work(gateway.leases));
    };
    const options = { holder: process.name, ttlMs, waitMs, request: `${(this.#requests += 1)}` };
    const acquire = () => call(waitMs + answeredWithinMs, (leases) => leases.acquire(resource, options));
    let outcome = await acquire();
    // Retry if there was no answer. Sometimes retry anyway, as if the answer had been lost.
    if (outcome === undefined || world.random.chance(10)) outcome = await acquire();
    if (outcome?.kind !== 'granted') return false;
    const { epoch } = outcome.lease;
    this.granted(outcome.lease);
    for (const untilMs = process.timers.now() + forMs; process.timers.now() < untilMs;) {
      const next = process.pause(ttlMs / 4);
      if ((await call(ttlMs / 4, (leases) => leases.renew(resource, epoch)))?.kind === 'lost') return false;
      await next;
    }
    const to = this.successor(resource);
    if (to !== undefined) await call(answeredWithinMs, (leases) => leases.transfer(resource, epoch, to));
    // In the remaining cases, the holder just stops renewing and lets the lease expire.
    else if (world.random.chance(70))
      await call(answeredWithinMs, (leases) => leases.release(resource, epoch));
    return true;
  }
}

import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { shardLease } from '../tables/writers.ts';
import {
  decideLeases,
  noLeases,
  restoredLeases,
  storedLeases,
  waitingMax,
  type LeaseCommand,
  type LeaseState,
  type LeaseStep,
  type StoredLeases,
} from './lease-state.ts';

const shard = (number: number): string => shardLease({ name: 'docs', epoch: 0 }, number);
const bid = (holder: string, { resource = 'job', ticket = 1, waits = true } = {}): LeaseStep => ({
  kind: 'claim',
  resource,
  holder,
  ticket,
  waits,
  ttlMs: 1000,
});
const stepsOf = (session: string, number: number, ...steps: LeaseStep[]): LeaseCommand => ({
  kind: 'lease-steps',
  at: 'noon',
  session,
  number,
  steps,
});
const end = (id: string, opened: number): LeaseCommand => ({
  kind: 'end-sessions',
  at: 'noon',
  sessions: [{ id, opened }],
});
/** The first command has the index 1. */
const after = (...commands: LeaseCommand[]): LeaseState =>
  commands.reduce((state, command, at) => decideLeases(state, command, at + 1), noLeases);

describe('sessions', () => {
  test('the end of a session does not end a later one with the same id', () => {
    const state = after(stepsOf('a', 1, bid('ada')), end('a', 1), stepsOf('a', 1, bid('ada')), end('a', 1));
    expect(state.leases.get('job')).toMatchObject({ holder: 'ada', epoch: 3 });
  });

  test('only so many bids wait', () => {
    const bids = Array.from({ length: waitingMax + 2 }, (_, ticket) => bid('ada', { ticket }));
    const { waiting } = after(stepsOf('a', 1, ...bids)).leases.get('job')!;
    expect(waiting.map(({ ticket }) => ticket)).toEqual(
      Array.from({ length: waitingMax }, (_, at) => at + 1),
    );
  });
});

describe('the writer generations of shards', () => {
  const resource = shard(0);
  const inLine = [stepsOf('a', 1, bid('ada', { resource })), stepsOf('b', 1, bid('bob', { resource }))];

  test('a transfer continues the writer generation', () => {
    const state = after(...inLine, stepsOf('a', 2, { kind: 'transfer', resource, epoch: 1, to: 'bob' }));
    expect(state.leases.get(resource)).toMatchObject({
      holder: 'bob',
      epoch: 3,
      generation: { epoch: 1, number: 1 },
    });
    expect(state.generations).toBe(1);
  });

  test.each([
    ['the end of a session', end('a', 1)],
    ['a release', stepsOf('a', 2, { kind: 'release', resource, epoch: 1 })],
    ['a drop', stepsOf('a', 2, { kind: 'drop', resource, ticket: 1 })],
  ])('%s begins a new writer generation', (_, command) => {
    expect(after(...inLine, command).leases.get(resource)?.generation).toEqual({ epoch: 3, number: 2 });
  });

  test('the shards of one command share a number, and other leases have none', () => {
    const bids = [shard(0), shard(1), 'job'].map((resourceName, ticket) =>
      bid('ada', { resource: resourceName, ticket }),
    );
    const state = after(stepsOf('a', 1, ...bids));
    expect([...state.leases.values()].map(({ generation }) => generation?.number)).toEqual([1, 1, undefined]);
  });

  test('a number is not used again after all leases have ended', () => {
    const state = after(inLine[0]!, end('a', 1), inLine[1]!);
    expect(state.leases.get(resource)?.generation).toEqual({ epoch: 3, number: 2 });
  });
});

describe('any log', () => {
  const resources = ['job', shard(0)];
  const sessions = ['a', 'b', 'c'];
  const holder = fc.constantFrom('ada', 'bob', 'cy');
  const stepWish = fc.record({
    kind: fc.constantFrom('claim', 'claim', 'claim', 'drop', 'adopt', 'release', 'transfer'),
    resource: fc.constantFrom(...resources),
    holder,
    waits: fc.constantFrom(true, true, false),
    /** 0: the step has the current epoch or ticket. 1: it has an outdated one. */
    stale: fc.constantFrom(0, 0, 0, 1),
  });
  const wishes = fc.array(
    fc.record({
      kind: fc.constantFrom('steps', 'steps', 'steps', 'steps', 'end', 'repeat'),
      session: fc.constantFrom(...sessions),
      steps: fc.array(stepWish, { maxLength: 3 }),
      pick: fc.nat(),
    }),
    { maxLength: 40, size: 'max' },
  );

  interface Entry {
    readonly command: LeaseCommand;
    readonly index: number;
    readonly before: LeaseState;
    readonly state: LeaseState;
  }

  /** Random logs of commands. Most commands are valid in the state to which they are applied. */
  const logs = wishes.map((all) => {
    const log: Entry[] = [];
    let tickets = 0;
    for (const { kind, session, steps, pick } of all) {
      const before = log.at(-1)?.state ?? noLeases;
      const index = log.length + 1;
      const made = steps.map(({ kind: step, resource, holder: name, waits, stale }): LeaseStep => {
        const lease = before.leases.get(resource);
        const epoch = (lease?.epoch ?? 0) - stale;
        const own = lease && [lease, ...lease.waiting].findLast((bidder) => bidder.session === session);
        if (step === 'claim') return bid(name, { resource, waits, ticket: (tickets += 1) });
        if (step === 'drop') return { kind: step, resource, ticket: (own?.ticket ?? 0) - stale };
        if (step === 'adopt') return { kind: step, resource, epoch, ticket: (tickets += 1) };
        return step === 'release'
          ? { kind: step, resource, epoch }
          : { kind: step, resource, epoch, to: name };
      });
      const fresh =
        kind === 'end'
          ? end(session, before.sessions.get(session)?.opened ?? 0)
          : stepsOf(session, index, ...made);
      const command = (kind === 'repeat' ? log[pick % log.length]?.command : undefined) ?? fresh;
      log.push({ command, index, before, state: decideLeases(before, command, index) });
    }
    return log;
  });
  const always = (check: (entry: Entry) => void): Promise<void> =>
    fc.assert(fc.property(logs, (log) => log.forEach(check)));

  /**
   * The reference model: one list of all bids. The first bid for a resource holds the lease, and gets an epoch when
   * it becomes the first.
   */
  class Model {
    bids: { resource: string; holder: string; session: string; ticket: number; epoch?: number }[] = [];
    readonly #sessions = new Map<string, { opened: number; last: number }>();

    apply(command: LeaseCommand, index: number): void {
      if (command.kind === 'end-sessions') {
        const [{ id, opened }] = command.sessions as [{ id: string; opened: number }];
        if (this.#sessions.get(id)?.opened !== opened) return;
        this.#sessions.delete(id);
        this.bids = this.bids.filter(({ session }) => session !== id);
        return this.#grant(index);
      }
      const { opened = index, last = 0 } = this.#sessions.get(command.session) ?? {};
      if (command.number <= last) return;
      this.#sessions.set(command.session, { opened, last: command.number });
      for (const step of command.steps) {
        this.#take(step, command.session);
        this.#grant(index);
      }
    }

    of(resource: string): Model['bids'] {
      return this.bids.filter((held) => held.resource === resource);
    }

    #take(step: LeaseStep, session: string): void {
      const [first, ...waiting] = this.of(step.resource);
      const without = (...removed: unknown[]) => this.bids.filter((held) => !removed.includes(held));
      if (step.kind === 'claim') {
        if (step.waits || first === undefined)
          this.bids.push({ resource: step.resource, holder: step.holder, ticket: step.ticket, session });
      } else if (step.kind === 'drop')
        this.bids = without(
          ...this.of(step.resource).filter((held) => held.session === session && held.ticket === step.ticket),
        );
      else if (first?.epoch !== step.epoch) return;
      else if (step.kind === 'release') this.bids = without(first);
      else if (step.kind === 'adopt') Object.assign(first, { session, ticket: step.ticket });
      else if (step.kind === 'transfer') {
        const next = waiting.find((waiter) => waiter.holder === step.to);
        if (next !== undefined) this.bids = [next, ...without(first, next)];
      }
    }

    #grant(index: number): void {
      for (const [first] of resources.map((resource) => this.of(resource))) if (first) first.epoch ??= index;
    }
  }

  test('holders, epochs and those who wait are as in a naive model', async () => {
    await fc.assert(
      fc.property(logs, (log) => {
        const model = new Model();
        for (const { command, index, state } of log) {
          model.apply(command, index);
          for (const resource of resources) {
            const lease = state.leases.get(resource);
            const bids = lease ? [lease, ...lease.waiting.map((waiter) => ({ ...waiter, resource }))] : [];
            expect(bids).toMatchObject(model.of(resource));
          }
        }
      }),
    );
  });

  test('a command that comes again changes nothing', async () => {
    await always(({ command, index, state }) => expect(decideLeases(state, command, index + 1)).toBe(state));
  });

  test('the index names the last command that has changed something', async () => {
    await always(({ index, before, state }) =>
      expect(state.index).toBe(state === before ? before.index : index),
    );
  });

  test('a session can tell when another one has given it a lease or taken one', async () => {
    const heldBy = ({ leases }: LeaseState, id: string): string =>
      resources
        .map((resource) => leases.get(resource))
        .map((lease) => (lease?.session === id ? `${lease.epoch} ${lease.ticket}` : ''))
        .join();
    await always(({ command, index, before, state }) => {
      const author = command.kind === 'lease-steps' ? command.session : null;
      const changed = [...state.sessions.values()].filter(
        ({ id }) => id !== author && heldBy(before, id) !== heldBy(state, id),
      );
      expect(changed.filter(({ touched }) => touched !== index)).toEqual([]);
    });
  });

  test('a node that begins with a snapshot decides the same', async () => {
    await always(({ command, index, before, state }) => {
      const restored = restoredLeases(JSON.parse(JSON.stringify(storedLeases(before))) as StoredLeases);
      expect(decideLeases(restored, command, index)).toEqual(state);
    });
  });
});

/**
 * Clients write and read one register through a Raft group, while its nodes are cut off, stopped and started again.
 * Porcupine, an external checker, then decides whether the history is linearizable. Porcupine needs Go.
 */
import { expect, test } from '@jest/globals';
import { MemoryRaftDisk, MemoryNetwork } from '#core/raft/memory.ts';
import { RaftNode } from '#core/raft/raft-node.ts';
import type { StateMachine } from '#core/raft/ports.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { pause } from '#core/platform/runtime.ts';
import { isLong } from '#testing/variables.ts';
import { Prng } from '../simulation/prng.ts';
import { check, hasGo, microseconds, type Operation } from '../leases/linearizability/check.ts';

class Register implements StateMachine {
  value = 0;

  /** Sets the register, and returns its previous value. */
  apply(command: Uint8Array): number {
    const before = this.value;
    this.value = Number(Buffer.from(command).toString());
    return before;
  }

  snapshot(): Uint8Array {
    return Buffer.from(String(this.value));
  }

  restore(snapshot: Uint8Array): void {
    this.value = Number(Buffer.from(snapshot).toString());
  }
}

const size = 5;
const faults = isLong ? 25 : 12;
const answersMin = 500;
const never = Number.MAX_SAFE_INTEGER;

class Group {
  readonly #network = new MemoryNetwork();
  readonly #disks = Array.from({ length: size }, () => new MemoryRaftDisk());
  readonly nodes: RaftNode<Register>[] = [];
  readonly enough = new AbortController();
  answers = 0;

  async start(at: number): Promise<void> {
    const node = new RaftNode({
      id: at + 1,
      voters: Array.from({ length: size }, (_, voter) => voter + 1),
      stateMachine: new Register(),
      storage: this.#disks[at]!.storage(),
      transport: this.#network.transport(at + 1),
      settings: {
        heartbeatIntervalMs: 10,
        electionTimeoutMinMs: 100,
        electionTimeoutMaxMs: 200,
        snapshotThreshold: 50,
        requestTimeoutMs: 1_000,
      },
    });
    this.nodes[at] = node;
    await node.start();
  }

  /** Injects faults until there have been enough faults and enough answers, however slow the machine is. */
  async disturb(random: Prng): Promise<void> {
    const { signal } = this.enough;
    for (let fault = 0; fault < faults || this.answers < answersMin; fault += 1) {
      const at = random.below(size);
      if (random.chance(50)) {
        this.#network.cutOff(at + 1);
        await pause(random.below(600), signal);
        this.#network.reconnect(at + 1);
      } else {
        await this.nodes[at]!.stop();
        await pause(random.below(300), signal);
        await this.start(at);
      }
      await pause(random.below(400), signal);
    }
    this.enough.abort();
  }
}

async function operate(
  group: Group,
  client: number,
  random: Prng,
  signal: AbortSignal,
): Promise<Operation[]> {
  const history: Operation[] = [];
  for (let count = 1; !signal.aborted; count += 1) {
    const node = group.nodes[random.below(size)]!;
    const write = random.chance(50) ? client + 10 * count : null;
    const call = microseconds();
    try {
      if (write === null) await node.readIndex();
      const found = write === null ? node.stateMachine.value : await node.propose(Buffer.from(String(write)));
      history.push({ client, write, found, call, return: microseconds() });
      group.answers += 1;
    } catch (cause) {
      if (!isPgquorumError(cause)) throw cause;
      // With `timeout` it is certain that the value was not written, and never will be.
      if (write !== null && cause.code !== 'timeout')
        history.push({ client, write, found: null, call, return: never });
    }
    await pause(random.below(40), signal);
  }
  return history;
}

/**
 * Gives each unanswered write an end time, or removes it. Such a write may take effect at any later time, so each one
 * doubles the work of the checker. But each value is written only once. If an operation returned the value, the write
 * took effect before that operation ended. If none did, the write does not affect whether the history is linearizable.
 */
const withEnds = (history: readonly Operation[]): Operation[] =>
  history.flatMap((operation) => {
    if (operation.found !== null) return [operation];
    const ends = history.filter(({ found }) => found === operation.write).map((finder) => finder.return);
    return ends.length === 0 ? [] : [{ ...operation, return: Math.max(operation.call, Math.min(...ends)) }];
  });

const name = 'what a Raft group answers while nodes fail fits a single register';

if (hasGo)
  test(name, async () => {
    const random = new Prng(4_711);
    const group = new Group();
    await Promise.all(Array.from({ length: size }, (_, at) => group.start(at)));
    const { signal } = group.enough;
    const clients = [1, 2, 3, 4, 5, 6].map((client) => operate(group, client, new Prng(client), signal));
    const [histories] = await Promise.all([Promise.all(clients), group.disturb(random)]);
    for (const node of group.nodes) await node.stop();
    const history = histories.flat();

    // Test the checker too: it must reject a read that returns the old value after a write has completed.
    const written = { client: 1, write: 7, found: 0, call: 1, return: 2 };
    const stale = { client: 2, write: null, found: 0, call: 3, return: 4 };
    // It must also reject a read of a value whose write began only later, and was never answered.
    const early = { ...stale, found: 7 };
    const lost = { ...written, found: null, call: 5, return: never };
    expect(await check([history, [written, stale], [early, lost]].map(withEnds))).toEqual([
      'Ok',
      'Illegal',
      'Illegal',
    ]);
  });
else test.skip(`${name}: Go is not available`, () => {});

/** Compares the data of nodes. */
import { setTimeout as sleep } from 'node:timers/promises';
import type { TestNode } from '#testing/servers.pg.ts';
import { difference, readState, type ServerState } from './states.ts';

/** Waits until all nodes have the same data. After the time limit, fails with the differences. */
export async function convergedServers(servers: readonly TestNode[], collection: string): Promise<void> {
  const deadline = Date.now() + 300_000;
  for (;;) {
    const states = await Promise.all(servers.map((server) => readState(server, collection)));
    const differences = compare(states);
    if (differences.length === 0) return;
    if (Date.now() > deadline) throw new Error(`the nodes differ:\n${differences.join('\n')}`);
    await sleep(500);
  }
}

function compare(states: readonly ServerState[]): string[] {
  const [first, ...others] = states;
  const found: string[] = [];
  others.forEach((other, at) => {
    for (const what of ['rows', 'versions', 'records'] as const) {
      const lines = difference(first![what], other[what]);
      if (lines.length > 0) found.push(`${what} of node 1 (-) and ${at + 2} (+):`, ...lines);
    }
  });
  for (const [at, state] of states.entries()) {
    if (state.parked > 0) found.push(`node ${at + 1} has ${state.parked} parked changes`);
    if (state.deadLetters > 0) found.push(`node ${at + 1} has ${state.deadLetters} dead letters`);
    found.push(...state.problems.map((problem) => `node ${at + 1} says of origin ${problem}`));
  }
  return found;
}

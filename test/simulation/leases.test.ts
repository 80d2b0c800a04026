/**
 * Plays random histories of a cluster with leases (leases/world.ts), and checks the laws of leases/laws.ts.
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first history, as a failure prints it. The long form begins with a new
 *                                one each time
 */
import { expect, test } from '@jest/globals';
import { randomInt } from 'node:crypto';
import { faults } from './leases/faults.ts';
import { mistakes } from './leases/mistakes.ts';
import { World, type Setting } from './leases/world.ts';

const isLong = process.env['PGQUORUM_TEST_LONG'] === '1';
const first = Number(process.env['PGQUORUM_TEST_SEED'] || (isLong ? randomInt(2 ** 31) : 1));
const count = isLong ? 10_000 : 80;
/** A mistake is usually caught in one of the first histories. */
const triesMax = 300;
const shownLines = 60;

/** Returns how often each kind of event has happened. */
async function play(histories: number, setting?: Setting): Promise<Map<string, number>> {
  const counts = new Map<string, number>();
  for (let seed = first; seed < first + histories; seed += 1) {
    const world = new World(seed, setting);
    await world.play().catch((cause: unknown) => {
      const log = world.log.slice(-shownLines).join('\n');
      throw new Error(`${(cause as Error).message}\nPGQUORUM_TEST_SEED=${seed}\n${log}`, { cause });
    });
    for (const [event, times] of world.counts) counts.set(event, (counts.get(event) ?? 0) + times);
  }
  return counts;
}

test(`G6: no write of an earlier holder is acknowledged, and all other laws hold: ${count} histories`, async () => {
  const counts = await play(count);
  const events = [
    ...Object.keys(faults),
    'acknowledged write',
    'write of an earlier holder',
    'write fenced after its commit',
    'commit by SQL',
    'refusal by SQL',
    'transfer',
    'adoption',
    'takeover from a dead process',
    'takeover from a living process',
    'loss by the TTL',
    'grant while an earlier holder believes',
    'restore that loses leases',
    'join',
    'removal',
    'lost node',
  ];
  expect(events.filter((event) => (counts.get(event) ?? 0) < count / 20)).toEqual([]);
});

test('a seed gives the same history each time', async () => {
  const [one, other] = [new World(first), new World(first)];
  await one.play();
  await other.play();
  expect([other.log, other.counts]).toEqual([one.log, one.counts]);
});

test.each(Object.entries(mistakes))('the laws catch this mistake: %s', async (_, mistake) => {
  await expect(play(triesMax, mistake)).rejects.toThrow(new RegExp(`^(${mistake.breaks.join('|')}): `));
});

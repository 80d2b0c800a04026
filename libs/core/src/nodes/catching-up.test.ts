import { expect, test } from '@jest/globals';
import { CatchingUp, graceMs, type Followed } from './catching-up.ts';

const start = 1_000_000;

/**
 * Three nodes whose clocks are hours apart. `nowMs` and `applied` count from the start, by the clock of the node that
 * they describe. Each node writes one byte of WAL per ms.
 */
class Scene {
  readonly catchingUp = new CatchingUp();
  readonly down = new Set<number>();
  readonly #zero = [0, 0, 3_600_000, -3_600_000];
  readonly #started = ['', 'a', 'a', 'a'];

  at(node: number, ms: number): number {
    return start + this.#zero[node]! + ms;
  }

  /** Shifts the clock of the node by `ms`. */
  setClock(node: number, ms: number): void {
    this.#zero[node]! += ms;
  }

  restart(node: number): void {
    this.#started[node] += 'a';
  }

  answered(
    node: number,
    nowMs: number,
    applied: Readonly<Record<number, number | null>>,
    more: Partial<Followed> & { readonly wasAway?: boolean } = {},
  ): void {
    const { wasAway = false, ...facts } = more;
    const reached = Object.entries(applied).map(([origin, ms]) => [
      origin,
      ms === null ? { position: 0, ms } : { position: start + ms, ms: this.at(Number(origin), ms) },
    ]);
    const answer = {
      number: node,
      nowMs: this.at(node, nowMs),
      position: start + nowMs,
      before: start + nowMs - graceMs,
      started: this.#started[node]!,
      whole: true,
      beats: true,
      applied: Object.fromEntries(reached) as Followed['applied'],
      ...facts,
    };
    this.catchingUp.answered(`n${node}`, answer, wasAway);
  }

  get behind(): number[] {
    return [1, 2, 3].filter((node) =>
      this.catchingUp.isBehind(`n${node}`, (name) => !this.down.has(Number(name.slice(1)))),
    );
  }
}

function begun(): Scene {
  const scene = new Scene();
  scene.answered(1, 0, { 2: -900, 3: -1100 });
  scene.answered(2, 10, { 1: -900, 3: -1500 });
  scene.answered(3, 20, { 1: -900, 2: -1100 });
  return scene;
}

test('nodes that follow each other are none of them behind, however much they lag later', () => {
  const scene = begun();
  expect(scene.behind).toEqual([]);
  scene.answered(1, 60_000, { 2: 0, 3: 0 });
  scene.answered(2, 60_000, { 1: 59_000, 3: 59_000 });
  expect(scene.behind).toEqual([]);
});

test('one that comes back is behind until it has what was committed after its return, of both others', () => {
  const scene = begun();
  scene.down.add(2);
  scene.answered(1, 30_000, { 2: 5000, 3: 29_000 });
  scene.answered(2, 31_000, { 1: 5000, 3: 5000 }, { wasAway: true });
  scene.down.delete(2);
  expect(scene.behind).toEqual([2]);
  // Node 2 still counts as behind, because the other nodes have not reported their positions since its return.
  scene.answered(2, 31_500, { 1: 31_400, 3: 31_400 });
  expect(scene.behind).toEqual([2]);
  scene.answered(1, 31_600, { 2: 5000, 3: 31_000 });
  scene.answered(3, 31_700, { 1: 31_000, 2: 5000 });
  scene.answered(2, 32_500, { 1: 32_000, 3: 31_600 });
  expect(scene.behind).toEqual([2]);
  scene.answered(1, 32_600, { 2: 32_000, 3: 32_000 });
  scene.answered(3, 32_700, { 1: 32_000, 2: 32_000 });
  scene.answered(2, 33_500, { 1: 33_000, 3: 31_700 });
  expect(scene.behind).toEqual([]);
});

test('a server that was started anew between two probes was away too, and one that is not confirmed is behind', () => {
  const scene = begun();
  scene.restart(2);
  scene.answered(2, 1000, { 1: 900, 3: 900 }, { whole: false });
  scene.answered(1, 1100, { 2: 900, 3: 900 });
  scene.answered(3, 1100, { 1: 900, 2: 900 });
  scene.answered(2, 2000, { 1: 1900, 3: 1900 }, { whole: false });
  expect(scene.behind).toEqual([2]);
  scene.answered(2, 3000, { 1: 2900, 3: 2900 });
  expect(scene.behind).toEqual([]);
});

test('of one that is away nobody has to have more than the others', () => {
  const scene = begun();
  scene.answered(2, 30_000, { 1: 5000, 3: 5000 }, { wasAway: true });
  scene.down.add(1);
  scene.answered(3, 31_000, { 1: 29_000, 2: 5000 });
  scene.answered(2, 32_000, { 1: 5000, 3: 31_500 });
  expect(scene.behind).toEqual([2]);
  scene.answered(2, 33_000, { 1: 29_000, 3: 32_500 });
  expect(scene.behind).toEqual([]);
});

test('who begins to look while a node is far behind sees it', () => {
  const scene = new Scene();
  scene.answered(1, 0, { 2: -500, 3: -500 });
  scene.answered(2, 0, { 1: -graceMs - 1000, 3: null });
  scene.answered(3, 0, { 1: -500, 2: -500 });
  expect(scene.behind).toEqual([2]);
  scene.answered(2, 1000, { 1: -graceMs, 3: -graceMs });
  expect(scene.behind).toEqual([]);
});

test('a clock that is set back keeps nobody behind for that long, and lets nobody pass too early', () => {
  const scene = begun();
  scene.setClock(1, 3_600_000);
  scene.answered(1, 1000, { 2: 900, 3: 900 });
  scene.answered(2, 1000, { 1: 900, 3: 900 });
  scene.setClock(1, -3_600_000);
  scene.answered(1, 600_000, { 2: 900, 3: 599_000 });
  scene.answered(3, 600_000, { 1: 599_000, 2: 900 });
  scene.answered(2, 600_100, { 1: 900, 3: 900 }, { wasAway: true });
  scene.answered(1, 600_200, { 2: 900, 3: 600_100 });
  scene.answered(3, 600_200, { 1: 600_100, 2: 900 });
  scene.answered(2, 600_300, { 1: 900, 3: 600_250 });
  expect(scene.behind).toEqual([2]);
  scene.answered(2, 601_000, { 1: 600_900, 3: 600_900 });
  expect(scene.behind).toEqual([]);
});

test('nodes that were removed are no matter', () => {
  const scene = begun();
  scene.answered(2, 1000, { 1: 900, 3: 900 }, { wasAway: true });
  scene.answered(1, 1100, { 2: 900, 3: 900 });
  scene.answered(2, 2000, { 1: 1900, 3: 900 });
  expect(scene.behind).toEqual([2]);
  scene.catchingUp.forget('n3');
  expect(scene.behind).toEqual([]);
});

test('without forwarding nobody is behind for having been away, and a silent node is not waited for', () => {
  const scene = begun();
  const silent = { beats: false };
  scene.answered(2, 1000, { 1: 900, 3: 900 }, { ...silent, wasAway: true });
  scene.answered(1, 1100, { 2: 900, 3: 900 }, silent);
  scene.answered(3, 1100, { 1: 900, 2: 900 });
  expect(scene.behind).toEqual([2]);
  // Node 2 has applied as much of the log of node 1 as node 3 has. That is enough.
  scene.answered(2, 2000, { 1: 900, 3: 1900 }, silent);
  expect(scene.behind).toEqual([]);
  scene.answered(2, 3000, { 1: 900, 3: 1900 }, { ...silent, wasAway: true });
  expect(scene.behind).toEqual([2]);
  scene.answered(3, 3100, { 1: 900, 2: 900 }, silent);
  expect(scene.behind).toEqual([]);
});

import { expect, test } from '@jest/globals';
import type { Applied } from './catching-up.ts';
import { Freshness, staleMaxMs, type Withheld } from './freshness.ts';

const names = ['n1', 'n2', 'n3'];
const shard = (collection: string) => ({ collection, replicas: names });

/** Three nodes. The WAL of each grows by one position in each second, and its peers apply that a second later. */
class Scene {
  second = 1000;
  /** Nodes that do not answer the gateway. */
  readonly down = new Set<string>();
  /** Edges that apply nothing, such as `n1 n2` for the changes of n1 on n2. */
  readonly stalled = new Set<string>();
  /** Node -> how far its clock is ahead. */
  readonly aheadMs = new Map<string, number>();
  /** The changes that n1 withholds. */
  withheld: Withheld[] = [];
  readonly #applied = new Map<string, Applied>();
  #gateway = this.#newGateway();

  constructor() {
    this.pass(3);
  }

  #newGateway(): Freshness {
    return new Freshness({
      isUp: (name) => !this.down.has(name),
      senderNumber: (origin) => Number(origin.slice(1)),
    });
  }

  restartGateway(): void {
    this.#gateway = this.#newGateway();
    this.pass(1);
  }

  stall(target: string): void {
    for (const origin of names) this.stalled.add(`${origin} ${target}`);
  }

  lose(origin: string): void {
    this.down.add(origin);
    for (const target of names) this.stalled.add(`${origin} ${target}`);
  }

  #clockOf(name: string): number {
    return 1.7e12 + 1000 * this.second + (this.aheadMs.get(name) ?? 0);
  }

  /** The place of the commit that this node makes now. */
  placeOf(origin: string): Applied {
    return { position: this.second, ms: this.#clockOf(origin) };
  }

  pass(seconds: number): void {
    for (let passed = 0; passed < seconds; passed++) {
      for (const origin of names)
        for (const edge of names.map((target) => `${origin} ${target}`))
          if (!this.stalled.has(edge)) this.#applied.set(edge, this.placeOf(origin));
      this.second += 1;
      for (const name of names) if (!this.down.has(name)) this.#probe(name);
    }
  }

  #probe(name: string): void {
    const peers = names.filter((origin) => origin !== name);
    const answer = {
      number: Number(name.slice(1)),
      nowMs: this.#clockOf(name),
      written: this.second,
      applied: Object.fromEntries(
        peers.map((origin) => [origin.slice(1), this.#applied.get(`${origin} ${name}`)!]),
      ),
      withheld: name === 'n1' ? this.withheld : [],
    };
    this.#gateway.answered(name, answer, 1000 * this.second, names);
  }

  /** Returns the nodes that the router would prefer, and the age of the answer of each node that is up. */
  judged(collection = 'docs'): { best: string[]; seconds: number[] } {
    const nowMs = 1000 * this.second;
    const up = names.filter((name) => !this.down.has(name));
    if (this.#gateway.isAllFresh(nowMs)) return { best: up, seconds: up.map(() => 0) };
    return {
      best: this.#gateway.freshest(up, shard(collection), nowMs),
      seconds: up.map((name) => this.#gateway.staleMs(name, shard(collection), nowMs) / 1000),
    };
  }
}

const allFresh = { best: names, seconds: [0, 0, 0] };

test('a node that applies nothing is stale after ten seconds, and fresh when it has caught up', () => {
  const scene = new Scene();
  scene.stall('n1');
  scene.pass(9);
  expect(scene.judged()).toEqual(allFresh);
  scene.pass(1);
  expect(scene.judged()).toEqual({ best: ['n2', 'n3'], seconds: [11, 0, 0] });
  scene.pass(300);
  expect(scene.judged().seconds).toEqual([311, 0, 0]);
  scene.stalled.clear();
  scene.pass(1);
  expect(scene.judged()).toEqual(allFresh);
});

test.each([-3_600_000, 3_600_000])('clocks that step by %d ms change nothing', (stepMs) => {
  const scene = new Scene();
  scene.aheadMs.set('n2', stepMs);
  scene.pass(20);
  expect(scene.judged()).toEqual(allFresh);
  scene.stall('n1');
  scene.aheadMs.set('n2', 0).set('n1', stepMs);
  scene.pass(20);
  expect(scene.judged()).toEqual({ best: ['n2', 'n3'], seconds: [21, 0, 0] });
});

test('a lost peer makes no node stale, although its last changes have reached only one', () => {
  const scene = new Scene();
  scene.stalled.add('n3 n1');
  scene.pass(2);
  scene.lose('n3');
  for (let second = 0; second < 30; second++) {
    scene.pass(1);
    expect(scene.judged()).toEqual({ best: ['n1', 'n2'], seconds: [0, 0] });
  }
  scene.stall('n1');
  scene.pass(20);
  expect(scene.judged()).toEqual({ best: ['n2'], seconds: [21, 0] });
});

test('a node that lacks much of what another node has of a lost peer is stale', () => {
  const scene = new Scene();
  scene.stalled.add('n3 n1');
  scene.pass(20);
  scene.lose('n3');
  scene.pass(20);
  expect(scene.judged()).toEqual({ best: ['n2'], seconds: [41, 0] });
});

test('a gateway that reaches no majority says how long it has not heard of the others', () => {
  const scene = new Scene();
  scene.lose('n2');
  scene.lose('n3');
  scene.pass(30);
  expect(scene.judged()).toEqual({ best: ['n1'], seconds: [31] });
  scene.restartGateway();
  expect(scene.judged().seconds).toEqual([32]);
});

test('a node that neither applies nor sends is worse than the nodes that only lack its changes', () => {
  const scene = new Scene();
  scene.stall('n3');
  scene.stalled.add('n3 n1').add('n3 n2');
  scene.pass(30);
  expect(scene.judged()).toEqual({ best: ['n1', 'n2'], seconds: [31, 31, 31] });
});

test('if all nodes lag, only the one that lags much more is avoided', () => {
  const scene = new Scene();
  scene.stall('n1');
  scene.pass(100);
  scene.stall('n2');
  scene.pass(3);
  scene.stall('n3');
  scene.pass(20);
  expect(scene.judged()).toEqual({ best: ['n2', 'n3'], seconds: [124, 24, 21] });
});

test('a new gateway knows at once which node is stale, even if the clocks differ', () => {
  const scene = new Scene();
  scene.aheadMs.set('n2', 3_600_000);
  scene.pass(1);
  scene.restartGateway();
  expect(scene.judged()).toEqual(allFresh);
  scene.stall('n1');
  scene.pass(100);
  scene.restartGateway();
  expect(scene.judged()).toEqual({ best: ['n2', 'n3'], seconds: [102, 0, 0] });
});

test('parked changes make only their collection stale', () => {
  const scene = new Scene();
  scene.withheld = [{ origin: 2, collection: 'docs', before: scene.placeOf('n2') }];
  scene.pass(100);
  expect(scene.judged('docs')).toEqual({ best: ['n2', 'n3'], seconds: [100, 0, 0] });
  expect(scene.judged('other')).toEqual(allFresh);
});

test('a node in a resync stays as old as it was before, which a new gateway cannot know', () => {
  const scene = new Scene();
  scene.withheld = [{ origin: 2, collection: null, before: null }];
  scene.pass(100);
  expect(scene.judged()).toEqual({ best: ['n2', 'n3'], seconds: [101, 0, 0] });
  scene.restartGateway();
  expect(scene.judged().seconds).toEqual([staleMaxMs / 1000, 0, 0]);
  scene.withheld = [];
  scene.pass(1);
  expect(scene.judged()).toEqual(allFresh);
});

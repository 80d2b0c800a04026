import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { decide } from './decide.ts';
import { LivenessWatch, silenceLimitMs } from './liveness.ts';
import { newNode } from './node-commands.ts';
import { type Liveness, noTopology, type Topology } from './topology.ts';

const settings = { failureTimeoutMs: 5000, heartbeatIntervalMs: 500 };
const members = [1, 2, 3];

/** Node 1 is the leader. Each of its verdicts on the liveness of a node is committed at once. */
class Scene {
  nowMs = 0;
  isCaughtUp = true;
  topology: Topology = {
    ...noTopology,
    nodes: new Map(
      members.map((number) => [
        String(number),
        newNode(
          { name: `n${number}`, zone: 'z', weight: 1, url: '', role: 'voter' },
          { number, spare: null },
        ),
      ]),
    ),
  };
  readonly decided: { readonly what: string; readonly atMs: number }[] = [];
  #watch = new LivenessWatch(1, settings, 0);

  get verdicts(): string[] {
    return this.decided.map(({ what }) => what);
  }

  elect(): void {
    this.#watch = new LivenessWatch(1, settings, this.nowMs);
  }

  run(ms: number, answering: readonly number[] = [2, 3]): void {
    for (const end = this.nowMs + ms; this.nowMs < end;) {
      this.nowMs += settings.heartbeatIntervalMs;
      for (const member of answering) this.#watch.answered(member, this.nowMs);
      const { liveness } = this.topology;
      const group = { members, voters: members, liveness, hasCaughtUp: () => this.isCaughtUp };
      for (const { member, state, was } of this.#watch.check(group, this.nowMs))
        this.note(member, state, was);
    }
  }

  note(member: number, state: Liveness['state'], was: Liveness['state']): void {
    const index = this.topology.index + 1;
    const command = { kind: 'note-liveness', name: `n${member}`, state, was } as const;
    const proposal = { id: String(index), by: 'test', at: new Date(this.nowMs).toISOString(), command };
    this.topology = decide(this.topology, proposal, index);
    this.decided.push({ what: `${member} ${state}`, atMs: this.nowMs });
  }
}

test('a silent node is suspect after the failure timeout, and down after twice that', () => {
  const scene = new Scene();
  scene.run(60_000);
  scene.run(60_000, [2]);
  expect(scene.decided).toEqual([
    { what: '3 suspect', atMs: 65_500 },
    { what: '3 down', atMs: 70_500 },
  ]);
});

test('a node that comes back is returning until it has caught up, and down again if it falls silent', () => {
  const scene = new Scene();
  scene.run(20_000, [2]);
  scene.isCaughtUp = false;
  scene.run(60_000);
  expect(scene.verdicts).toEqual(['3 suspect', '3 down', '3 returning']);
  scene.isCaughtUp = true;
  scene.run(6000, [2]);
  scene.run(7000);
  expect(scene.verdicts.slice(3)).toEqual(['3 down', '3 returning', '3 up']);
});

test('a node that is often late gets more time, and loses it again when it is punctual', () => {
  const scene = new Scene();
  for (let round = 0; round < 30; round += 1) {
    scene.run(4000, [2]);
    scene.run(1000);
  }
  scene.run(8000, [2]);
  scene.run(60_000);
  expect(scene.verdicts).toEqual([]);
  scene.run(6000, [2]);
  expect(scene.verdicts).toEqual(['3 suspect']);
});

test('an outage does not make the leader more patient', () => {
  const scene = new Scene();
  scene.run(5000);
  scene.run(600_000, [2]);
  scene.run(5000);
  scene.run(6000, [2]);
  expect(scene.verdicts).toEqual(['3 suspect', '3 down', '3 returning', '3 up', '3 suspect']);
});

test('a node that keeps failing stays down, also under new leaders, until it has been steady for long', () => {
  const scene = new Scene();
  for (let round = 0; round < 100; round += 1) {
    if (round % 2 === 0) scene.elect();
    scene.run(15_000, [2]);
    scene.run(15_000);
  }
  expect(scene.verdicts).toHaveLength(14);
  expect(scene.topology.liveness.get('3')).toMatchObject({ state: 'down', failures: 4 });
  scene.run(7000);
  expect(scene.verdicts.slice(14)).toEqual(['3 returning', '3 up']);
  scene.run(600_000);
  scene.run(15_000, [2]);
  expect(scene.topology.liveness.get('3')).toMatchObject({ state: 'down', failures: 1 });
});

test.each([
  ['was frozen', (scene: Scene) => void (scene.nowMs += 600_000)],
  ['was cut off', (scene: Scene) => scene.run(600_000, [])],
  ['is new', (scene: Scene) => scene.elect()],
])('a leader that %s gives the others their full time', (_, trouble) => {
  const scene = new Scene();
  scene.run(10_000);
  trouble(scene);
  scene.run(4000, [2]);
  expect(scene.verdicts).toEqual([]);
  scene.run(2000, [2]);
  expect(scene.verdicts).toEqual(['3 suspect']);
});

test('a new leader lets no node return that it has not heard, and lets itself return', () => {
  const scene = new Scene();
  scene.note(1, 'down', 'up');
  scene.note(3, 'down', 'up');
  scene.elect();
  scene.run(60_000, [2]);
  expect(scene.verdicts.slice(2)).toEqual(['1 returning', '1 up']);
});

test('a verdict that was overtaken by another one changes nothing', () => {
  const scene = new Scene();
  scene.note(3, 'down', 'suspect');
  expect(scene.topology.liveness.size).toBe(0);
  expect(scene.topology.history.get('1')?.refusal).toEqual({
    code: 'version_mismatch',
    detail: 'node n3 is up',
  });
});

test('the limit is never below the failure timeout, never without bound, and allows for rare heartbeats', async () => {
  await fc.assert(
    fc.property(fc.array(fc.nat(1_000_000), { maxLength: 100 }), (gaps) => {
      expect(silenceLimitMs(gaps, settings)).toBeGreaterThanOrEqual(5000);
      expect(silenceLimitMs(gaps, settings)).toBeLessThanOrEqual(30_000);
    }),
  );
  expect(silenceLimitMs([], { failureTimeoutMs: 200, heartbeatIntervalMs: 500 })).toBe(2500);
});

test('whatever happens: no node is blamed early, states come in order, and in the end they are true', async () => {
  const phase = fc.record({
    before: fc.constantFrom('nothing', 'nothing', 'freeze', 'election'),
    ms: fc.integer({ min: 1, max: 40 }).map((beats) => beats * 500),
    answering: fc.subarray([2, 3]),
  });
  const order = /^(suspect (down )?(returning down )*(returning (up |$)|$))*$/;
  await fc.assert(
    fc.property(fc.array(phase, { maxLength: 20 }), (phases) => {
      const scene = new Scene();
      /** How long node 3 has been silent, counted only while the leader runs and has a majority. */
      let silentMs = 0;
      for (const { before, ms, answering } of phases) {
        if (before === 'freeze') scene.nowMs += 60_000;
        if (before === 'election') scene.elect();
        const known = scene.verdicts.length;
        scene.run(ms, answering);
        // The first check after a pause of the leader may count as two.
        silentMs = answering.includes(3) ? 0 : silentMs + answering.length * (ms + 500);
        if (silentMs <= settings.failureTimeoutMs)
          expect(scene.verdicts.slice(known).filter((what) => /3 (suspect|down)/.test(what))).toEqual([]);
      }
      scene.run(90_000, [2]);
      expect(members.map((member) => scene.topology.liveness.get(String(member))?.state ?? 'up')).toEqual([
        'up',
        'up',
        'down',
      ]);
      const states = scene.verdicts.flatMap((what) => (what.startsWith('3') ? [`${what.slice(2)} `] : []));
      expect(states.join('')).toMatch(order);
    }),
    { numRuns: 100 },
  );
});

import { expect, test } from '@jest/globals';
import { CellTrust } from './cell-trust.ts';

const usual = { k: 10, recall: 0.99 };

/** Runs searches, of which an early stop loses `lostOf` matches. Returns how many stopped early, and the recall. */
function search(trust: CellTrust, count: number, lostOf: (at: number) => number = () => 0, kind = usual) {
  let stopped = 0;
  let lost = 0;
  for (let at = 0; at < count; at += 1) {
    const way = trust.next(kind);
    if (way === 'trial') trust.note(kind, lostOf(at));
    if (way !== 'stops early') continue;
    stopped += 1;
    lost += lostOf(at);
  }
  return { stopped, recall: 1 - lost / (kind.k * count) };
}

test('scans stop early after a hundred harmless trials, and every 32nd is still a trial', () => {
  const trust = new CellTrust();
  expect(search(trust, 100).stopped).toBe(0);
  expect(search(trust, 320).stopped).toBe(310);
});

test('trust is earned for one k and one recall, and never for a recall above 0.99', () => {
  const trust = new CellTrust();
  search(trust, 200, () => 0, { k: 10, recall: 0.9 });
  search(trust, 200, () => 0, { k: 1, recall: 0.99 });
  expect(search(trust, 100).stopped).toBe(0);
  expect(search(trust, 1000, () => 0, { k: 10, recall: 0.991 }).stopped).toBe(0);
});

test('two trials that lose three matches each end the trust, however long it has lasted', () => {
  const trust = new CellTrust();
  search(trust, 100 + 32 * 1000);
  expect(search(trust, 1000, () => 3).stopped).toBe(62);
});

test('rare questions that lose much keep the recall, although a hundred trials sometimes meet none of them', () => {
  const isRare = (at: number): boolean => Math.abs(Math.sin(at * at) * 1000) % 1 < 0.04;
  expect(search(new CellTrust(), 50_000, (at) => (isRare(at) ? 5 : 0)).recall).toBeGreaterThan(0.995);
});

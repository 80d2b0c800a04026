/** The drawing of the overview, for clusters of every usual size. */
import { expect, test } from '@jest/globals';
import { ringOf, zonePad } from '../../apps/console/src/views/overview/ring.ts';

const cases = [1, 2, 3, 4, 5, 6, 7].flatMap((count) =>
  [313, 500, 900].map((width) => [count, width] as const),
);

test.each(cases)('%i nodes fit into %i pixels, and no two zones touch', (count, width) => {
  const nodes = Array.from({ length: count }, (_, at) => ({ name: `n${at}`, zone: `z${at % 3}` }));
  const { places, card, height } = ringOf(nodes, width);
  const wide = card.width + 2 * zonePad;
  const high = card.height + 2 * zonePad;
  const all = [...places.values()];
  expect(all).toHaveLength(count);
  const outside = all.filter(
    ({ x, y }) => Math.min(x, width - x) < wide / 2 || Math.min(y, height - y) < high / 2,
  );
  const touching = all.filter((a) =>
    all.some((b) => a !== b && Math.abs(a.x - b.x) < wide && Math.abs(a.y - b.y) < high),
  );
  expect({ outside, touching }).toEqual({ outside: [], touching: [] });
});

#!/usr/bin/env node
/**
 * Draws the chart of the README from the figures in bench/results, and prints it as SVG. `npm run generate` writes it
 * to docs/images/benchmarks.svg. Each bar is the ratio of two figures from the same run, so that the speed of the
 * machine does not matter.
 */
import { figureOf } from './bench-results.mjs';

const load = { bench: 'beside-weaviate', name: 'loading in batches of 200, 2 clients' };

/** A bar has its label, its benchmark, and the name of its figure there. With `isTime`, a smaller figure is better. */
const wanted = [
  {
    title: `Beside Weaviate: ${figureOf(load)?.title}`,
    bars: [
      { label: 'Single writes, 16 clients', bench: 'beside-weaviate', name: 'single upserts, 16 clients' },
      { label: 'Loading in batches', ...load },
      { label: 'Searches at equal recall, 8 clients', bench: 'beside-weaviate', name: 'no filter' },
      { label: 'With a new filter that 10 % pass', bench: 'beside-weaviate', name: 'new filter, 10 % pass' },
      { label: 'With a new filter that 1 % pass', bench: 'beside-weaviate', name: 'new filter, 1 % pass' },
      {
        label: 'One write at a time',
        bench: 'beside-weaviate',
        name: 'one upsert, one client, median',
        isTime: true,
      },
    ],
  },
  {
    title: "Beside one native subscription: rows of 768 dimensions, both with pgvector's index",
    bars: [
      { label: 'A node catches up on 3,000 rows', bench: 'peer-drain', name: 'pgquorum through wal' },
      {
        label: 'SQL commits that wait for a peer',
        bench: 'sql-waits',
        name: '16 clients: pgquorum, with the call',
      },
    ],
  },
];

const groups = wanted
  .map(({ title, bars }) => ({ title, bars: bars.filter((bar) => figureOf(bar) !== undefined) }))
  .filter(({ bars }) => bars.length > 0);

function speedOf(bar) {
  const { ratio } = figureOf(bar);
  if (ratio === undefined) throw new Error(`bench/results/${bar.bench}.json has no ratio for "${bar.name}"`);
  return bar.isTime ? 1 / ratio : ratio;
}

function inWords(speed) {
  const percent = Math.round(100 * Math.abs(speed - 1));
  if (speed >= 1.5) return `${speed.toFixed(1)} times as fast`;
  return percent === 0 ? 'as fast' : `${percent} % ${speed > 1 ? 'faster' : 'slower'}`;
}

const width = 820;
const labelWidth = 270;
const barsWidth = 290;
const rowHeight = 28;
const fastest = Math.max(1, ...groups.flatMap(({ bars }) => bars.map(speedOf)));
const xOf = (speed) => labelWidth + Math.round((barsWidth * speed) / fastest);
const text = (x, y, content, style = '') => `<text x="${x}" y="${y}"${style}>${content}</text>`;

const shapes = [];
let y = 8;
for (const { title, bars } of groups) {
  shapes.push(text(16, y + 22, title, ' font-weight="600"'));
  const top = (y += 34);
  for (const bar of bars) {
    const speed = speedOf(bar);
    const [value] = figureOf(bar).value.split(', ');
    const color = speed >= 1 ? '#2f7d5b' : '#b9652a';
    shapes.push(
      text(16, y + 18, bar.label),
      `<rect x="${labelWidth}" y="${y + 4}" width="${xOf(speed) - labelWidth}" height="20" fill="${color}"/>`,
      text(xOf(Math.max(1, speed)) + 8, y + 18, `${inWords(speed)} (${value})`),
    );
    y += rowHeight;
  }
  shapes.push(
    `<path d="M${xOf(1)} ${top}V${y + 2}" stroke="#1f2328" stroke-dasharray="3 2"/>`,
    text(xOf(1), y + 16, 'equal', ' font-size="12" text-anchor="middle"'),
  );
  y += 22;
}

process.stdout.write(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 ${width} ${y + 8}" width="${width}"
  font-family="system-ui, sans-serif" font-size="14" fill="#1f2328">
<rect width="100%" height="100%" rx="8" fill="#ffffff"/>
${shapes.join('\n')}
</svg>
`);

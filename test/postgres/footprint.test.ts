/**
 * Compares docs/reference/footprint.md with the formulas and names in the code. running-footprint.test.ts
 * compares it with a running cluster.
 */
import { globSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { nodeNeeds, peersWith } from '#core/membership/preflight/preflight.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { anchorSlot, archiveSlot, edgeSlot, followSlot, logSlot, originPrefix } from '#core/model/names.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { transactionsAtOnce } from '#core/postgres/connection-shares.ts';
import { settingsFor } from '../support/gateway-fixture.ts';
import { namesOnPage, needsOnPage } from './footprint-page.ts';

const sizes = [2, 5, 11];

test('the figures of each row follow from its formula', () => {
  for (const row of needsOnPage)
    expect([row.what, ...row.figures]).toEqual([row.what, ...sizes.map(row.with)]);
});

test.each(sizes)('the page asks for what preflight asks for with %i peers', (peers) => {
  const settings = settingsFor([{ name: 'n1', url: 'postgres://a@b/c', zone: 'z' }], 'c');
  const needs = nodeNeeds(peers, { ...settings, log: 'wal' });
  const rows = needsOnPage.filter(({ what }) => !what.includes('idle')); // see regions/idle.test.ts
  expect(rows.map((row) => row.with(peers))).toEqual([
    needs.slots,
    nodeNeeds(peers, { ...settings, log: 'kafka' }).slots,
    needs.origins,
    needs.forReplicators,
    settings.connectionsPerNode,
    needs.forTransactions,
    transactionsAtOnce(settings),
    needs.forReplicators + 3 * settings.connectionsPerNode,
  ]);
});

test('with a replication factor, the peers of a node do not grow with the cluster', () => {
  expect([3, 6, 12, 96].map((nodes) => peersWith(nodes, 3))).toEqual([2, 5, 5, 5]);
  expect([3, 6, 12].map((nodes) => peersWith(nodes, 'all'))).toEqual(sizes);
  expect(peersWith(14, 3)).toBe(7);
});

test('the page has the names of all slots and origins', () => {
  const n = '<n>' as unknown as NodeNumber;
  const m = '<m>' as unknown as NodeNumber;
  expect(namesOnPage('Slots and origins')).toEqual([
    edgeSlot('<cluster>', n, m),
    logSlot('<cluster>', n),
    archiveSlot('<cluster>', n, '<hex>'),
    anchorSlot('<cluster>', n),
    followSlot('<cluster>', n, '<hex>'),
    `${originPrefix('<cluster>', '<node>')}<number>`,
    `${originPrefix('<cluster>', '<node>')}brief/<number>`,
  ]);
});

test('the page has every name that the code gives to a connection', () => {
  const named = /(?:application(?::| =)|LockSession\.connect\([\w.]+,) ['`]pgquorum ([a-z_-]+)/g;
  const words = globSync(['libs/{core,features,host}/**/*.ts', 'apps/*/src/**/*.ts'], { cwd: projectRoot })
    .filter((path) => !path.endsWith('.test.ts'))
    .flatMap((path) => [...readFileSync(join(projectRoot, path), 'utf8').matchAll(named)])
    .map(([, word]) => word!);
  expect(words).toContain('apply');
  const listed = namesOnPage('Connections');
  expect([...new Set(words)].filter((word) => !listed.includes(word))).toEqual([]);
});

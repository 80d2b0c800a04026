/** The core and all features share some names. A duplicate would silently replace the other. */
import { expect, test } from '@jest/globals';
import { settingsOfFeature, settingsTable } from '#core/platform/config/settings.ts';
import { features } from '#features/index.ts';
import { allOperations } from '#testing/operations.ts';

const duplicatesIn = (names: readonly string[]): string[] =>
  names.filter((name, at) => names.indexOf(name) !== at);

test('no two settings have the same key or the same variable', () => {
  const all = [settingsTable, ...features.map(settingsOfFeature)].flatMap((table) => Object.entries(table));
  expect(duplicatesIn(all.flatMap(([key, { env }]) => [key, env]))).toEqual([]);
});

test('no two operations have the same id', () => {
  expect(duplicatesIn(allOperations.map(({ id }) => id))).toEqual([]);
});

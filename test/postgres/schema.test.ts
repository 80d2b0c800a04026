/**
 * The migrated schema as SQL in one file, so that schema changes can be reviewed as a diff. To write it again, run
 * `npm run db:dump > test/schema.sql`.
 */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { locks } from '#core/postgres/locks.ts';
import { dumpMigratedSchema } from '../../apps/cli/src/direct/dump-schema.ts';

test('test/schema.sql is the dump of the migrated schema', async () => {
  expect(await dumpMigratedSchema()).toBe(readFileSync(join(projectRoot, 'test/schema.sql'), 'utf8'));
});

test('functions take the locks of postgres/locks.ts', () => {
  const schema = readFileSync(join(projectRoot, 'test/schema.sql'), 'utf8');
  expect(schema).toContain(`perform pg_advisory_xact_lock(${locks.unconfirmed});`);
  expect(schema.split(`perform pg_advisory_xact_lock(${locks.collections});`)).toHaveLength(4);
  expect(schema.split(`pg_try_advisory_xact_lock(${locks.collections})`)).toHaveLength(3);
  expect(schema).toContain(`pg_advisory_xact_lock(${locks.sequences})`);
  expect(schema).toContain(`pg_try_advisory_xact_lock(${locks.sequences})`);
  expect(schema).toContain(`pg_try_advisory_xact_lock_shared(${locks.joining})`);
  expect(schema).toContain('pg_try_advisory_xact_lock_shared(pgquorum.port_lock_key())');
  expect(schema.match(/advisory_\w*lock\w*\((?!lock_key\))/g)).toHaveLength(10);
});

test('text columns have the collation "C", so that an index serves every comparison between them', () => {
  const schema = readFileSync(join(projectRoot, 'test/schema.sql'), 'utf8');
  const tables = [...schema.matchAll(/^CREATE TABLE (\S+) \((.*?)^\);/gms)];
  const columns = tables.flatMap(([, table, body]) =>
    [...body!.matchAll(/^ {4}(\S+) (text\b.*)$/gm)].map(([, name, type]) => ({
      name: `${table}.${name}`,
      type,
    })),
  );
  expect(columns.length).toBeGreaterThan(50);
  expect(
    columns.filter(({ type }) => !type!.includes('COLLATE pg_catalog."C"')).map(({ name }) => name),
  ).toEqual([]);
});

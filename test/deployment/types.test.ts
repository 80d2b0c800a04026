/**
 * A program in another project that depends on this package must compile with common compiler settings, and get the
 * right types.
 */
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';

const program = `import { PgquorumClient } from 'pgquorum/client';
import { Replicator, TransactionCoordinator, VectorClock } from 'pgquorum';

const client = new PgquorumClient({ url: 'http://localhost:8080' });
const { results } = await client.vectors.upsert('docs', [{ id: 'c', embedding: [0, 1, 0] }], { consistency: 'all' });
export const ids: (string | null)[] = results.map(({ id }) => id);
export const clock: VectorClock = new VectorClock().increment(1);
export const start: typeof Replicator = Replicator;
// @ts-expect-error there is no such level
await client.vectors.upsert('docs', [], { consistency: 'most' });
await client.vectors.search('docs', { id: 'c', k: 1 });
await client.vectors.search('docs', { text: 'apples' });
// @ts-expect-error near an embedding or near an id, not both
await client.vectors.search('docs', { id: 'c', embedding: [0, 1, 0] });
export const found: string | undefined = await client.transaction(async (tx) => (await tx.get('docs', 'c'))?.id);
const tx = await new TransactionCoordinator({}).begin();
await tx.executeOnShard(0, { op: 'delete', collection: 'docs', all: true });
// @ts-expect-error an upsert has no ids
await tx.execute({ op: 'upsert', collection: 'docs', ids: [] });
`;

const settings = {
  compilerOptions: {
    module: 'nodenext',
    target: 'es2022',
    strict: true,
    skipLibCheck: true,
    outDir: 'out',
    types: ['node'],
    typeRoots: [join(projectRoot, 'node_modules/@types')],
  },
  files: ['app.ts'],
};

test('a TypeScript program that uses the client and the library compiles', async () => {
  const built = await run(process.execPath, [join(projectRoot, 'scripts/dev.mjs'), 'build']);
  expect(built).toMatchObject({ code: 0 });
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-types-'));
  try {
    mkdirSync(join(folder, 'node_modules'));
    symlinkSync(projectRoot, join(folder, 'node_modules/pgquorum'));
    writeFileSync(join(folder, 'package.json'), '{"type":"module"}');
    writeFileSync(join(folder, 'tsconfig.json'), JSON.stringify(settings));
    writeFileSync(join(folder, 'app.ts'), program);
    const compiler = join(projectRoot, 'node_modules/typescript/bin/tsc');
    expect(await run(process.execPath, [compiler, '-p', folder])).toMatchObject({ code: 0, stdout: '' });
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
});

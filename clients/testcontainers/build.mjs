/** Builds the package from libs/fixtures. */
import { execSync } from 'node:child_process';
import { mkdirSync, rmSync, writeFileSync } from 'node:fs';

rmSync('dist', { recursive: true, force: true });
execSync('tsc', { stdio: ['ignore', process.stderr, process.stderr] });

// The compiler has also emitted the client. The user's client takes its place, so that `instanceof` works on errors.
rmSync('dist/client', { recursive: true });
mkdirSync('dist/client');
for (const file of ['index.js', 'index.d.ts'])
  writeFileSync(`dist/client/${file}`, `export * from '@pgquorum/client';\n`);

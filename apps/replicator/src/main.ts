/** Entry point of the replicator. It enables Node's compile cache, which must happen before anything else is loaded. */
import module from 'node:module';
import { setFlagsFromString } from 'node:v8';
import { isNodeNewEnough } from '#core/platform/node-version.ts';

if (isNodeNewEnough()) {
  module.enableCompileCache();
  const { runProcess } = await import('./process.ts');

  // Applied rows become garbage at once. By default V8 collects 100 MB of them in its young generation before it frees
  // any (bench/large-transaction.bench.ts). Set these flags only after everything is loaded: V8 keeps the size that the
  // young generation reached while loading. If it stayed at its initial megabyte, garbage collection would take a fifth
  // of an edge's time.
  setFlagsFromString('--max-semi-space-size=8');
  setFlagsFromString('--semi-space-growth-factor=1');

  runProcess();
}

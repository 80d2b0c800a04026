/** Entry point of the replicator. It enables Node's compile cache, which must happen before anything else is loaded. */
import { setFlagsFromString } from 'node:v8';
import { loadCompiled } from '#core/platform/compile-cache.ts';
import { isNodeNewEnough } from '#core/platform/node-version.ts';

if (isNodeNewEnough()) {
  const { runProcess } = await loadCompiled(process.env, () => import('./process.ts'));

  // Limits V8's young generation. Applied rows become garbage at once, and by default V8 lets 100 MB of them pile up
  // before it frees any (bench/large-transaction.bench.ts). Set these flags only after everything is loaded: V8 keeps
  // the size that the young generation reached while loading. If it stayed at its initial 1 MB, garbage collection
  // would take a fifth of the time spent on applying changes.
  setFlagsFromString('--max-semi-space-size=8');
  setFlagsFromString('--semi-space-growth-factor=1');

  runProcess();
}

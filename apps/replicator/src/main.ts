/** Entry point of the replicator. It enables Node's compile cache, which must happen before anything else is loaded. */
import { loadCompiled } from '#core/platform/compile-cache.ts';
import { isNodeNewEnough } from '#core/platform/node-version.ts';

if (isNodeNewEnough()) {
  const { runProcess } = await loadCompiled(process.env, () => import('./process.ts'));
  runProcess();
}

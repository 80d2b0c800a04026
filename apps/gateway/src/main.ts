/**
 * Entry point of the gateway. Node's compile cache makes the start about 25% faster. The cache must be enabled before
 * other modules are loaded.
 */
import { loadCompiled } from '#core/platform/compile-cache.ts';
import { isNodeNewEnough } from '#core/platform/node-version.ts';

if (isNodeNewEnough()) {
  const { runProcess } = await loadCompiled(process.env, () => import('./process.ts'));
  runProcess();
}

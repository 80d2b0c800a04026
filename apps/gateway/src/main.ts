/**
 * Entry point of the gateway. Node's compile cache makes the start about 25% faster. The cache must be enabled before
 * other modules are loaded.
 */
import module from 'node:module';
import { isNodeNewEnough } from '#core/platform/node-version.ts';

if (isNodeNewEnough()) {
  module.enableCompileCache();
  const { runProcess } = await import('./process.ts');
  runProcess();
}

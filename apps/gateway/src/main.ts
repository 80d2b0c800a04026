/**
 * Entry of the gateway. The compile cache makes a start a quarter faster. It must be enabled before other modules are
 * loaded.
 */
import module from 'node:module';
import { isNodeNewEnough } from '#core/platform/node-version.ts';

if (isNodeNewEnough()) {
  module.enableCompileCache();
  const { runProcess } = await import('./process.ts');
  runProcess();
}

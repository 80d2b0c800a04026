import module from 'node:module';
import { homedir } from 'node:os';
import { join } from 'node:path';

/**
 * Enables the Node.js compile cache for the code that is loaded after this call. The cache is in the user's own folder:
 * the default place is the temporary folder, where another user could plant code.
 */
export function keepCompiledCode(env: NodeJS.ProcessEnv): void {
  try {
    module.enableCompileCache(join(env['XDG_CACHE_HOME'] || join(homedir(), '.cache'), 'pgquorum/compiled'));
  } catch {
    // The user has no home folder. Run without the cache, which only makes each start slower.
  }
}

/** Loads a program that runs for long, and writes the cache at once. Node.js would write it only at a clean exit. */
export async function loadCompiled<T>(env: NodeJS.ProcessEnv, load: () => Promise<T>): Promise<T> {
  keepCompiledCode(env);
  const loaded = await load();
  module.flushCompileCache();
  return loaded;
}

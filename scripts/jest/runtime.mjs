/**
 * Loads tests and their imports with Node's own module loader, once for all test files of a worker. By default, Jest
 * gives each test file its own environment and loads every module again. For most test files here, that took more
 * processor time than the tests.
 *
 * Modules in test/ are still loaded again for each test file, so tests share no state through them. Modules in libs/
 * and apps/ and packages are shared. That is safe, because they keep only state that is meant for the whole process.
 *
 * Jest has no public way to do this. So the version of Jest is pinned, and test/tidy/jest-runtime.test.ts checks what
 * this class relies on. docs/internals/decisions.md#tests has the measurements.
 */
import { createRequire, enableCompileCache, registerHooks } from 'node:module';
import { join, relative, sep } from 'node:path';
import { fileURLToPath, pathToFileURL } from 'node:url';
import Runtime from 'jest-runtime';
import { projectRoot } from '../prepare.mjs';
import { tooLate } from '../suite.mjs';

const require = createRequire(import.meta.url);
const tests = pathToFileURL(join(projectRoot, 'test') + sep).href;
const folders = {
  api: 'libs/api',
  core: 'libs/core/src',
  features: 'libs/features',
  host: 'libs/host',
  'local-cluster': 'libs/local-cluster',
  testing: 'libs/testing',
};
const own = new Map(
  Object.entries(folders).map(([name, folder]) => [
    `#${name}/`,
    pathToFileURL(join(projectRoot, folder) + sep).href,
  ]),
);
const sources = /^file:.*\.ts(\?.*)?$/;
const globals = 'jest:globals';

/** The runtime of the test file that is running. A worker runs one file at a time. */
let current;
/** The number of test files that this worker has started. */
let count = 0;
/**
 * Maps the path of each transformed file to its source map, for stack traces. Shared modules stay in the map for later
 * test files.
 */
class SourceMaps extends Map {
  get(source) {
    return super.get(source.startsWith('file:') ? fileURLToPath(source.replace(/\?.*$/, '')) : source);
  }
}
const sourceMaps = new SourceMaps();

const transformation = {
  isInternalModule: false,
  supportsDynamicImport: true,
  supportsExportNamespaceFrom: true,
  supportsStaticESM: true,
  supportsTopLevelAwait: true,
};

enableCompileCache();
registerHooks({
  resolve(specifier, context, next) {
    const run = /\?run=\d+$/.exec(context.parentURL ?? '')?.[0] ?? '';
    if (specifier === '@jest/globals')
      return { url: `${globals}?run=${count}`, format: 'module', shortCircuit: true };
    const [alias = ''] = /^#\w+\//.exec(specifier) ?? [];
    const asked = own.has(alias) ? own.get(alias) + specifier.slice(alias.length) : specifier;
    const found = next(asked, context);
    return run !== '' && found.url.startsWith(tests) && !found.url.includes('?')
      ? { ...found, url: found.url + run }
      : found;
  },
  load(url, context, next) {
    if (url.startsWith(globals)) {
      const jestGlobals = current.requireModuleOrMock(current.testPath, '@jest/globals');
      globalThis[Symbol.for(url)] = jestGlobals;
      const names = Object.keys(jestGlobals);
      const source = `export const { ${names.join(', ')} } = globalThis[Symbol.for(${JSON.stringify(url)})];`;
      return { format: 'module', source, shortCircuit: true };
    }
    if (!sources.test(url) || url.includes('/node_modules/')) return next(url, context);
    return { format: 'module', source: current.transformed(fileURLToPath(url)), shortCircuit: true };
  },
});

export default class NativeRuntime extends Runtime {
  constructor(...options) {
    super(...options);
    this.testPath = options[6];
    this.startByMs = options[0].testEnvironmentOptions.startByMs ?? {};
    current = this;
    count += 1;
  }

  transformed(path) {
    const code = this.transformCache.transform(path, transformation);
    const map = this.transformCache.getSourceMaps().get(path);
    if (map !== undefined) sourceMaps.set(path, map);
    return code;
  }

  getSourceMaps() {
    return sourceMaps;
  }

  unstable_shouldLoadAsEsm(path) {
    return path.endsWith('.ts') || super.unstable_shouldLoadAsEsm(path);
  }

  /** A file that is too late (scripts/suite.mjs) is not loaded. Jest needs a test in each file, so it gets one. */
  async unstable_importModule(path) {
    if (Date.now() > (this.startByMs[relative(projectRoot, path)] ?? Infinity))
      return this.requireModuleOrMock(path, '@jest/globals').test.skip(tooLate, () => {});
    return await import(`${pathToFileURL(path).href}?run=${count}`);
  }

  /** jest-circus keeps the collected tests in its modules, so it is loaded again for each test file. */
  requireInternalModule(path) {
    for (const file of Object.keys(require.cache))
      if (file.includes(`${sep}jest-circus${sep}`)) delete require.cache[file];
    return require(path);
  }
}

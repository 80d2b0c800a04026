/**
 * Tests run in the global environment of the worker process (runtime.mjs). This class undoes what Jest changes in it
 * for one test file.
 */
import { rmSync } from 'node:fs';
import { flushCompileCache } from 'node:module';
import { ModuleMocker } from 'jest-mock';

const { console } = globalThis;
const exit = process.exit.bind(process);
const timeout = Symbol.for('TEST_TIMEOUT_SYMBOL');
/** Folders with the logs of the file's clusters (test/harness/cluster.ts). They are kept if a test has failed. */
const logFolders = (globalThis[Symbol.for('pgquorum.logFolders')] ??= []);

export default class NativeEnvironment {
  global = globalThis;
  moduleMocker = new ModuleMocker(globalThis);
  fakeTimers = null;
  fakeTimersModern = null;
  #hasFailed = false;
  /** Jest goes on to report the events of later files. */
  #isOver = false;

  async setup() {}

  handleTestEvent({ name, test, error }) {
    if (this.#isOver || (name !== 'test_fn_failure' && name !== 'hook_failure')) return;
    this.#hasFailed = true;
    if (logFolders.length === 0) return;
    const [reason] = String(error).split('\n');
    process.stderr.write(
      `${test?.name ?? 'a hook'}: ${reason}\n  the logs are kept in ${logFolders.at(-1)}\n`,
    );
  }

  async teardown() {
    this.#isOver = true;
    for (const folder of logFolders.splice(0))
      if (!this.#hasFailed) rmSync(folder, { recursive: true, force: true });
    this.moduleMocker.restoreAllMocks();
    globalThis.console = console;
    process.exit = exit;
    delete globalThis[timeout];
    // Otherwise Node writes the cache when the worker exits. That takes longer than Jest waits for a worker.
    flushCompileCache();
  }

  exportConditions() {
    return ['node', 'node-addons'];
  }

  getVmContext() {
    return null;
  }
}

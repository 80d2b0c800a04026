/**
 * Tests run in the global environment of the worker process (runtime.mjs). This class undoes what Jest changes in that
 * environment for one test file.
 */
import { rmSync } from 'node:fs';
import { flushCompileCache } from 'node:module';
import { ModuleMocker } from 'jest-mock';
import { isWarm } from './sequencer.mjs';

const { console } = globalThis;
const exit = process.exit.bind(process);
const timeout = Symbol.for('TEST_TIMEOUT_SYMBOL');
/**
 * Jest's event handlers, which `teardown` deletes. If the handlers of a test file stayed, they would report each test
 * of all later files once more.
 */
const handlers = Symbol.for('EVENT_HANDLERS');
/** Folders with the logs of the file's clusters (test/harness/cluster.ts). They are kept if a test has failed. */
const logFolders = (globalThis[Symbol.for('pgquorum.logFolders')] ??= []);

/**
 * Creates the error for a `using` block that fails, and whose disposal fails too. The code that swc generates uses this
 * name without declaring it. Jest shows only the message and the cause, so these carry the two errors.
 */
globalThis._SuppressedError = function (error, suppressed) {
  const both = new SuppressedError(error, suppressed, `a disposal has failed too: ${error?.stack ?? error}`);
  return Object.assign(both, { cause: suppressed });
};

/**
 * A worker does not know which test file is its last. So the warm cluster, which its test files share, is stopped if no
 * further file begins within this time.
 */
const warmForMs = 300;
let warmTimer;
let ending;

/** Ends the warm cluster (test/harness/warm.ts), if there is one. */
async function endClusters({ keepsLogs }) {
  await globalThis.pgquorumWarm?.end();
  for (const folder of logFolders.splice(0)) if (!keepsLogs) rmSync(folder, { recursive: true, force: true });
}

export default class NativeEnvironment {
  global = globalThis;
  moduleMocker = new ModuleMocker(globalThis);
  fakeTimers = null;
  fakeTimersModern = null;
  #hasFailed = false;
  #path;
  #heapBytesMax;

  constructor({ globalConfig }, { testPath }) {
    this.#path = testPath;
    this.#heapBytesMax = globalConfig.workerIdleMemoryLimit;
  }

  async setup() {
    clearTimeout(warmTimer);
    await ending;
    if (!isWarm(this.#path)) await endClusters({ keepsLogs: false });
  }

  handleTestEvent({ name, test, error }) {
    if (name !== 'test_fn_failure' && name !== 'hook_failure') return;
    this.#hasFailed = true;
    if (logFolders.length === 0) return;
    const [reason] = String(error).split('\n');
    process.stderr.write(
      `${test?.name ?? 'a hook'}: ${reason}\n  the logs are kept in ${logFolders.at(-1)}\n`,
    );
  }

  async teardown() {
    // Jest kills a worker that has too much memory. So the warm cluster is stopped near that limit, or its databases
    // and slots would stay on the server.
    const mayBeKilled = process.memoryUsage().heapUsed > 0.9 * this.#heapBytesMax;
    if (globalThis.pgquorumWarm?.isTaken === false && !this.#hasFailed && !mayBeKilled)
      warmTimer = setTimeout(() => void (ending = endClusters({ keepsLogs: false })), warmForMs);
    else await endClusters({ keepsLogs: this.#hasFailed });
    this.moduleMocker.restoreAllMocks();
    globalThis.console = console;
    process.exit = exit;
    delete globalThis[timeout];
    delete globalThis[handlers];
    // Writes the compile cache now. Otherwise Node writes it when the worker exits, which takes longer than Jest waits
    // for a worker.
    flushCompileCache();
  }

  exportConditions() {
    return ['node', 'node-addons'];
  }

  getVmContext() {
    return null;
  }
}

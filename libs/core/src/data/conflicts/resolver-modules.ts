/**
 * Custom resolvers that are modules: a file in a configured folder that exports `resolve(ours, theirs, context)`.
 *
 * Each module runs in its own thread, without the environment of this process, and with limits on time and memory. A
 * thread that exceeds a limit is ended, and a new thread is started for the next call. The operator provides the
 * modules and trusts them. The thread limits the damage of bugs, but is not a sandbox against hostile code.
 */
import { readFile } from 'node:fs/promises';
import { extname, join, resolve as resolvePath } from 'node:path';
import { pathToFileURL } from 'node:url';
import { Worker } from 'node:worker_threads';
import { projectRoot } from '../../platform/config/project-root.ts';
import { clearTimer, setTimer } from '../../platform/runtime.ts';
import {
  ResolverFailure,
  resolverVersion,
  type Resolver,
  type ResolverContext,
  type ResolverSide,
} from './resolver.ts';
import type { WorkerAnswer, WorkerRequest } from './resolver-worker.ts';

const extensions: ReadonlySet<string> = new Set(['.ts', '.mjs', '.js']);
/** Starting a thread and loading a module have their own time limit, because they may take longer than a call. */
const loadTimeoutMs = 30_000;
/**
 * In tests this file is TypeScript. When built, it may be bundled into the single file of an application, but the
 * worker is always a file of its own.
 */
const workerFile = import.meta.url.endsWith('.ts')
  ? new URL('./resolver-worker.ts', import.meta.url)
  : pathToFileURL(join(projectRoot, 'dist/libs/core/src/data/conflicts/resolver-worker.js'));

export interface ModuleLimits {
  readonly folder: string | undefined;
  readonly timeoutMs: number;
  readonly memoryBytesMax: number;
}

/** Returns the text of a module, or the reason why there is none. */
export async function readModule(
  folder: string | undefined,
  file: string,
): Promise<{ readonly text: string; readonly path: string } | { readonly missing: string }> {
  if (folder === undefined) return { missing: `module ${file}: PGQUORUM_RESOLVERS_DIR is not set` };
  if (!extensions.has(extname(file)))
    return { missing: `module ${file}: must end in ${[...extensions].join(', ')}` };
  const path = join(resolvePath(folder), file);
  try {
    return { text: await readFile(path, 'utf8'), path };
  } catch (cause) {
    return { missing: `module ${file}: ${(cause as { code?: string }).code ?? 'cannot be read'}` };
  }
}

export class ResolverModules implements AsyncDisposable {
  readonly #limits: ModuleLimits;
  readonly #threads = new Map<string, Thread>();

  constructor(limits: ModuleLimits) {
    this.#limits = limits;
  }

  /** Throws a ResolverFailure if the file is missing. */
  async open(file: string): Promise<Resolver> {
    const found = await readModule(this.#limits.folder, file);
    if ('missing' in found) throw new ResolverFailure(found.missing);
    const version = resolverVersion(found.text);
    return {
      name: `module:${file}`,
      version,
      resolve: async (ours, theirs, context) => {
        const thread = await this.#thread(file, version, found.path);
        return thread.ask(ours, theirs, context);
      },
    };
  }

  /** Returns the thread of this file. If the file has changed, ends the old thread and starts a new one. */
  async #thread(file: string, version: string, path: string): Promise<Thread> {
    const known = this.#threads.get(file);
    if (known?.isUsable === true && known.version === version) return known;
    // There is no `await` between the lookup and storing a new thread, so concurrent calls start only one.
    const thread = new Thread(path, version, this.#limits);
    this.#threads.set(file, thread);
    await known?.end();
    await thread.loaded();
    // The thread reads the file itself, so check that the file still has the expected version.
    if (resolverVersion(await readFile(path, 'utf8')) !== version) {
      await thread.end();
      throw new ResolverFailure('the module was changed while it was being loaded');
    }
    return thread;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#threads.values()].map((thread) => thread.end()));
    this.#threads.clear();
  }
}

class Thread {
  readonly version: string;
  readonly #worker: Worker;
  readonly #limits: ModuleLimits;
  #ended: string | null = null;
  #queue: Promise<unknown>;
  #waiting: ((answer: WorkerAnswer) => void) | null = null;
  readonly #loaded: Promise<unknown>;

  constructor(path: string, version: string, limits: ModuleLimits) {
    this.version = version;
    this.#limits = limits;
    this.#worker = new Worker(workerFile, {
      workerData: { url: pathToFileURL(path).href },
      env: {},
      execArgv: [],
      resourceLimits: { maxOldGenerationSizeMb: Math.ceil(limits.memoryBytesMax / (1024 * 1024)) },
    });
    this.#worker.unref();
    this.#worker.on('message', (answer: WorkerAnswer) => this.#waiting?.(answer));
    this.#worker.on('error', (error: Error & { code?: string }) =>
      this.#stop(
        error.code === 'ERR_WORKER_OUT_OF_MEMORY'
          ? `used more than ${limits.memoryBytesMax} bytes of memory`
          : `threw: ${error.message}`,
      ),
    );
    this.#worker.on('exit', () => this.#stop('stopped its own thread'));
    this.#loaded = this.#answer(loadTimeoutMs);
    // Calls wait until the module is loaded. If loading fails, each of them gets the reason.
    this.#queue = this.#loaded.catch((cause: Error) => this.#stop(cause.message));
  }

  get isUsable(): boolean {
    return this.#ended === null;
  }

  async loaded(): Promise<void> {
    await this.#loaded;
  }

  /** Runs one call at a time. */
  ask(ours: ResolverSide, theirs: ResolverSide, context: ResolverContext): Promise<unknown> {
    const asked = this.#queue.then(() => {
      if (this.#ended !== null) throw new ResolverFailure(this.#ended);
      const answer = this.#answer(this.#limits.timeoutMs);
      this.#worker.postMessage({ ours, theirs, context } satisfies WorkerRequest);
      return answer;
    });
    this.#queue = asked.catch(() => undefined); // the caller gets the error from `asked`
    return asked;
  }

  #answer(timeoutMs: number): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const timer = setTimer(() => this.#stop(`took longer than ${timeoutMs} ms`), timeoutMs);
      this.#waiting = (answer) => {
        clearTimer(timer);
        this.#waiting = null;
        if (answer.kind === 'failed') reject(new ResolverFailure(answer.error));
        else resolve(answer.kind === 'result' ? answer.result : undefined);
      };
    });
  }

  #stop(reason: string): void {
    if (this.#ended !== null) return;
    this.#ended = reason;
    void this.#worker.terminate();
    this.#waiting?.({ kind: 'failed', error: reason });
  }

  async end(): Promise<void> {
    this.#stop('was stopped');
    await this.#worker.terminate();
  }
}

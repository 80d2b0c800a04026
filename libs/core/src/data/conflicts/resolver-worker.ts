/**
 * Main file of the thread that runs the module of a custom resolver. Loads the module, then answers one call after the
 * other. The parent thread ends it if it takes too long.
 */
import { parentPort, workerData } from 'node:worker_threads';

export interface WorkerRequest {
  readonly ours: unknown;
  readonly theirs: unknown;
  readonly context: unknown;
}

export type WorkerAnswer =
  | { readonly kind: 'loaded' }
  | { readonly kind: 'result'; readonly result: unknown }
  | { readonly kind: 'failed'; readonly error: string };

type Resolve = (ours: unknown, theirs: unknown, context: unknown) => unknown;

const port = parentPort;
if (port === null) throw new Error('this file must run as the main file of a worker thread');

const answer = (message: WorkerAnswer): void => port.postMessage(message);
const textOf = (error: unknown): string => (error instanceof Error ? error.message : String(error));

async function load(): Promise<Resolve> {
  const module = (await import((workerData as { url: string }).url)) as { resolve?: unknown };
  if (typeof module.resolve !== 'function')
    throw new TypeError('the module does not export a function resolve');
  return module.resolve as Resolve;
}

async function ask(resolve: Resolve, { ours, theirs, context }: WorkerRequest): Promise<void> {
  try {
    // `answer` throws if the result cannot be copied to another thread, for instance a function. That is reported like
    // any other error.
    answer({ kind: 'result', result: await resolve(ours, theirs, context) });
  } catch (error) {
    answer({ kind: 'failed', error: `threw: ${textOf(error)}` });
  }
}

load().then(
  (resolve) => {
    port.on('message', (request: WorkerRequest) => void ask(resolve, request));
    answer({ kind: 'loaded' });
  },
  (error: unknown) => answer({ kind: 'failed', error: `cannot be loaded: ${textOf(error)}` }),
);

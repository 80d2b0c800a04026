/**
 * The memory for the codes of all collections of a gateway, in pages, and the threads that scan it. The operating
 * system provides a page only when it is first used.
 *
 * Invariant: only the main thread writes pages, and a page that is freed keeps its content until all readers that began
 * before have ended. So scans need no locks.
 */
import { availableParallelism } from 'node:os';
import { join } from 'node:path';
import { Worker } from 'node:worker_threads';
import { projectRoot } from '#core/platform/config/project-root.ts';
import {
  compileKernel,
  createMemory,
  recordBytes,
  type KernelModule,
  type Layout,
  type SharedMemory,
} from './kernels.ts';
import { kernelName, Scanner, scatteredCost, scratchBytes, type Scanned, type ScanTask } from './scanner.ts';

export const pageBytes = 16_384;
const threadsMax = Math.min(4, availableParallelism());
/** The main thread does scans up to this size itself. They take less time than handing them over. */
const shortScan = { bytes: 2 ** 20, count: 2000 };

/** The budget does not allow another allocation. */
export class ArenaFull extends Error {}

interface Thread {
  readonly worker: Worker;
  readonly pending: PromiseWithResolvers<Scanned>[];
  /** How many kernels it was sent. */
  kernels: number;
}

export class Arena implements Disposable {
  readonly bytes: Buffer;
  readonly words: Uint32Array;
  readonly floats: Float32Array;
  /** The scanner of the main thread. */
  readonly scanner: Scanner;
  readonly #memory: SharedMemory;
  readonly #bytesMax: number;
  readonly #makeRoom: () => boolean;
  #usedBytes = 0;
  /** The first address that was never used. */
  #end = (1 + threadsMax) * scratchBytes;
  readonly #free: number[] = [];
  /** Freed pages that readers may still use, each with the number of the newest such reader. */
  #limbo: { readonly page: number; readonly reader: number }[] = [];
  readonly #readers = new Set<number>();
  #lastReader = 0;
  readonly #threads: (Thread | undefined)[] = Array.from({ length: threadsMax });
  readonly #modules = new Map<string, KernelModule>();
  #isClosed = false;

  /** `makeRoom` is called when the budget is used up. It returns whether it has freed something. */
  constructor(bytesMax: number, makeRoom: () => boolean) {
    // Pages in limbo do not count as used, so the addresses must reach beyond the budget.
    this.#memory = createMemory(this.#end + 2 * bytesMax);
    this.bytes = Buffer.from(this.#memory.buffer);
    this.words = new Uint32Array(this.#memory.buffer);
    this.floats = new Float32Array(this.#memory.buffer);
    this.scanner = new Scanner(this.#memory, 0, (layout) => this.#moduleOf(layout));
    this.#bytesMax = bytesMax;
    this.#makeRoom = makeRoom;
  }

  get usedBytes(): number {
    return this.#usedBytes;
  }

  get freeBytes(): number {
    return this.#bytesMax - this.#usedBytes;
  }

  /** Counts memory outside the pages towards the budget. A negative number gives it back. */
  charge(bytes: number): void {
    while (this.#usedBytes + bytes > this.#bytesMax) if (!this.#makeRoom()) throw new ArenaFull();
    this.#usedBytes += bytes;
  }

  /** Returns the address of a page. */
  allocate(): number {
    if (this.#free.length === 0 && this.#end + pageBytes > this.bytes.length) throw new ArenaFull();
    this.charge(pageBytes);
    return this.#free.pop() ?? (this.#end += pageBytes) - pageBytes;
  }

  free(page: number): void {
    this.charge(-pageBytes);
    if (this.#readers.size === 0) this.#free.push(page);
    else this.#limbo.push({ page, reader: this.#lastReader });
  }

  /** Until the result is disposed of, no page that is in use now, or later, is used for anything else. */
  read(): Disposable {
    const reader = ++this.#lastReader;
    this.#readers.add(reader);
    return { [Symbol.dispose]: () => this.#endRead(reader) };
  }

  #endRead(ended: number): void {
    this.#readers.delete(ended);
    const [oldest = Infinity] = this.#readers;
    for (const { page, reader } of this.#limbo) if (reader < oldest) this.#free.push(page);
    this.#limbo = this.#limbo.filter(({ reader }) => reader >= oldest);
    this.#stopThreadsIfUnused();
  }

  /** The caller must be a reader. */
  scan(task: ScanTask): Promise<Scanned> {
    if (isShort(task)) return Promise.resolve(this.scanner.scan(task));
    const loads = this.#threads.map((thread) => thread?.pending.length ?? 0);
    const place = loads.indexOf(Math.min(...loads));
    const thread = (this.#threads[place] ??= this.#startThread(place));
    const { worker, pending } = thread;
    for (const { layout } of task.parts) this.#moduleOf(layout);
    if (thread.kernels < this.#modules.size) worker.postMessage(this.#modules);
    thread.kernels = this.#modules.size;
    const answer = Promise.withResolvers<Scanned>();
    worker.postMessage(task);
    pending.push(answer);
    return answer.promise;
  }

  #moduleOf(layout: Layout): KernelModule {
    const name = kernelName(layout);
    if (!this.#modules.has(name)) this.#modules.set(name, compileKernel(layout));
    return this.#modules.get(name)!;
  }

  #startThread(place: number): Thread {
    const worker = new Worker(join(projectRoot, 'dist/libs/features/search/codes/scan-thread.js'), {
      workerData: { memory: this.#memory, scratch: (1 + place) * scratchBytes },
      execArgv: [],
      resourceLimits: { maxYoungGenerationSizeMb: 2 },
    });
    const pending: Thread['pending'] = [];
    let failure: unknown;
    worker.on('message', (scanned: Scanned) => pending.shift()!.resolve(scanned));
    worker.on('error', (cause) => (failure = cause));
    worker.on('exit', () => {
      this.#threads[place] = undefined;
      for (const { reject } of pending)
        reject(new Error('a thread that scans codes has ended', { cause: failure }));
    });
    return { worker, pending, kernels: 0 };
  }

  #stopThreadsIfUnused(): void {
    if (this.#isClosed && this.#readers.size === 0)
      for (const thread of this.#threads) void thread?.worker.terminate();
  }

  [Symbol.dispose](): void {
    this.#isClosed = true;
    this.#stopThreadsIfUnused();
  }
}

function isShort({ parts, count }: ScanTask): boolean {
  let bytes = 0;
  for (const part of parts) {
    const size = recordBytes(part.layout);
    if ('records' in part) bytes += scatteredCost * part.records.length * size;
    else for (let at = 1; at < part.runs.length; at += 2) bytes += part.runs[at]! * size;
  }
  return bytes <= shortScan.bytes && count <= shortScan.count;
}

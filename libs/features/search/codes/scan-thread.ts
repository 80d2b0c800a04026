/** The program of a worker thread that arena.ts starts. It answers scans in the order in which they arrive. */
import { parentPort, workerData } from 'node:worker_threads';
import type { KernelModule, SharedMemory } from './kernels.ts';
import { kernelName, Scanner, type ScanTask } from './scanner.ts';

const { memory, scratch } = workerData as { readonly memory: SharedMemory; readonly scratch: number };
/** By their names. The main thread sends all kernels before a scan that needs a new one. */
let modules = new Map<string, KernelModule>();
const scanner = new Scanner(memory, scratch, (layout) => modules.get(kernelName(layout))!);
parentPort!.on('message', (message: ScanTask | typeof modules) => {
  if (message instanceof Map) modules = message;
  else parentPort!.postMessage(scanner.scan(message));
});

/**
 * Adds random delays before everything that is sent to a server: statements, acknowledgements, requests. Steps that
 * normally follow each other within microseconds then leave time for other events between them. Nothing is delayed
 * unless `arm.ts` turns this on.
 */
import net from 'node:net';
import { setTimeout as delay } from 'node:timers/promises';

const delayMs = { least: 1, most: 100 } as const;
/**
 * The application names of connections that are never delayed: those with which tests set up their clusters, and those
 * of gateways, whose requests have deadlines.
 */
const setUp = /^pgquorum (initialize|opening|create|change|drop|attach|dump|migrate|gateway)\b/;

let random: (() => number) | null = null;

export function armDelays(seed: number): void {
  random = mulberry32(seed);
}

export const delaysAreArmed = (): boolean => random !== null;

/**
 * Returns the function that creates sockets for connections with this application name. Null: the driver creates them.
 */
export function delayedSocketsOf(application: string): (() => net.Socket) | null {
  return random === null || setUp.test(application) ? null : () => new DelayedSocket();
}

/** A delay for a driver that makes its own sockets. Await it before each request. */
export async function randomPause(): Promise<void> {
  if (random !== null) await delay(pauseMs());
}

interface Chunk {
  readonly chunk: Buffer;
  readonly encoding: BufferEncoding;
}
type Done = (error?: Error | null) => void;
const plain = net.Socket.prototype as net.Socket & { _writev(chunks: readonly Chunk[], done: Done): void };

class DelayedSocket extends net.Socket {
  override _write(chunk: Buffer, encoding: BufferEncoding, done: Done): void {
    setTimeout(() => plain._write.call(this, chunk, encoding, done), pauseMs());
  }

  override _writev(chunks: readonly Chunk[], done: Done): void {
    this.#writeEach(statementsOf(chunks), done);
  }

  #writeEach([first, ...others]: readonly (readonly Chunk[])[], done: Done): void {
    const next: Done = (error) => {
      if (error || others.length === 0) done(error);
      else this.#writeEach(others, done);
    };
    setTimeout(() => plain._writev.call(this, first!, next), pauseMs());
  }
}

const pauseMs = (): number => delayMs.least + (random?.() ?? 0) * (delayMs.most - delayMs.least);

/** In Postgres's protocol, a statement ends with a Sync message, or is a single Query message. */
const syncTag = 0x53;
const queryTag = 0x51;

function statementsOf(chunks: readonly Chunk[]): Chunk[][] {
  const statements: Chunk[][] = [[]];
  for (const [at, chunk] of chunks.entries()) {
    statements.at(-1)!.push(chunk);
    const tag = chunk.chunk[0];
    if ((tag === syncTag || tag === queryTag) && at < chunks.length - 1) statements.push([]);
  }
  return statements;
}

/** A small random number generator with a seed and 32 bits of state. */
function mulberry32(seed: number): () => number {
  let state = seed >>> 0;
  return () => {
    state = (state + 0x6d2b79f5) >>> 0;
    let mixed = Math.imul(state ^ (state >>> 15), state | 1);
    mixed ^= mixed + Math.imul(mixed ^ (mixed >>> 7), mixed | 61);
    return ((mixed ^ (mixed >>> 14)) >>> 0) / 2 ** 32;
  };
}

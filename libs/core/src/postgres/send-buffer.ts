/**
 * Memory for large messages. It is used again after the socket has sent its contents, because new memory pages are
 * expensive.
 */

/** Larger buffers are not kept, because batches of this size are rare. */
const keptBytesMax = 4 * 1024 * 1024;
const grainBytes = 256 * 1024;
/** Smaller buffers are not kept, because allocating them costs little. */
const keptBytesMin = 64 * 1024;

/**
 * Keeps one buffer, because a session sends one large message at a time. If several sessions share this object and the
 * buffer is in use, `take` allocates a new one.
 */
export class SendBuffer {
  #spare: Buffer | null = null;

  take(bytes: number): Buffer {
    if (bytes < keptBytesMin) return Buffer.allocUnsafe(bytes);
    const spare = this.#spare;
    if (spare !== null && spare.length >= bytes) {
      this.#spare = null;
      return spare;
    }
    return Buffer.allocUnsafeSlow(Math.ceil(bytes / grainBytes) * grainBytes);
  }

  /** Call this only when nobody reads from the buffer any more. */
  give(buffer: Buffer): void {
    if (buffer.length < keptBytesMin) return;
    if (buffer.length <= keptBytesMax && buffer.length >= (this.#spare?.length ?? 0)) this.#spare = buffer;
  }
}

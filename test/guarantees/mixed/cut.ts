/**
 * A TCP proxy between one process and one node that can be cut. Either connections are closed and new ones refused, or
 * no more data is forwarded.
 */
import net from 'node:net';

export type CutKind = 'refuse' | 'silence';

export class Line implements AsyncDisposable {
  readonly #sockets = new Set<net.Socket>();
  readonly #server: net.Server;
  #cut: CutKind | null = null;

  private constructor(target: URL) {
    this.#server = net.createServer((client) => {
      if (this.#cut === 'refuse') return void client.destroy();
      const upstream = net.connect(Number(target.port), target.hostname);
      for (const [one, other] of [
        [client, upstream],
        [upstream, client],
      ] as const) {
        this.#sockets.add(one);
        one.setNoDelay(true);
        one.on('error', () => undefined); // a close event follows
        one.on('close', () => {
          this.#sockets.delete(one);
          other.destroy();
        });
        // Data that is sent while the proxy is silent is lost. The connection is closed later, so nothing can arrive
        // after the gap.
        one.on('data', (data) => {
          if (this.#cut !== 'silence') other.write(data);
        });
      }
    });
  }

  /** Creates a proxy to the server with this address. Returns it with the address that leads through it. */
  static async to(address: string): Promise<{ line: Line; url: string }> {
    const through = new URL(address);
    const line = new Line(new URL(address));
    await new Promise<void>((resolve) => line.#server.listen(0, '127.0.0.1', resolve));
    through.port = String((line.#server.address() as net.AddressInfo).port);
    return { line, url: through.href };
  }

  cut(kind: CutKind): void {
    this.#cut = kind;
    if (kind === 'refuse') this.#endAll();
  }

  /** Silent connections have lost data, so they are closed. */
  heal(): void {
    if (this.#cut === 'silence') this.#endAll();
    this.#cut = null;
  }

  #endAll(): void {
    for (const socket of this.#sockets) socket.destroy();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#endAll();
    await new Promise((resolve) => this.#server.close(resolve));
  }
}

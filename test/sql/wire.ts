/** A client that sends single frames, and shows exactly which frames it has received. */
import { once } from 'node:events';
import { connect, type Socket } from 'node:net';
import { parse, serialize } from 'pg-protocol';
import { eventually } from '#testing/wait.ts';

export { serialize };

/** A statement of the extended protocol, without its Sync. */
export const execute = (text: string): Buffer =>
  Buffer.concat([serialize.parse({ text }), serialize.bind(), serialize.execute()]);

interface Message {
  readonly name: string;
  readonly text?: string;
  readonly code?: string;
  readonly status?: string;
  readonly detail?: string;
  readonly processID?: number;
  readonly secretKey?: number;
}

export class Wire implements Disposable {
  /** Tags, SQLSTATEs, `row`, and `ready` with the status of the transaction. */
  readonly seen: string[] = [];
  readonly messages: Message[] = [];
  readonly socket: Socket;

  /** Only connects. */
  constructor(url: string) {
    const { hostname, port } = new URL(url);
    this.socket = connect({ host: hostname, port: Number(port), noDelay: true });
    this.socket.on('error', () => undefined); // tests wait for `closed`
    void parse(this.socket, (message: Message) => {
      const { name, text, code, status } = message;
      const word = name === 'dataRow' ? 'row' : name === 'readyForQuery' ? `ready ${status}` : (code ?? text);
      this.messages.push(message);
      if (word !== undefined) this.seen.push(word);
    });
  }

  /** Sends the login, and does not wait for its answer. */
  static begin(url: string, more: Record<string, string> = {}): Wire {
    const { username, password, pathname, searchParams } = new URL(url);
    const parameters = {
      user: username,
      database: pathname.slice(1),
      ...Object.fromEntries(searchParams),
      ...more,
    };
    return new Wire(url).send(serialize.startup(parameters), serialize.password(password));
  }

  static async open(url: string): Promise<Wire> {
    const wire = Wire.begin(url);
    await wire.upTo('ready I');
    return wire;
  }

  send(...frames: readonly Buffer[]): this {
    this.socket.write(Buffer.concat(frames));
    return this;
  }

  query(text: string): this {
    return this.send(serialize.query(text));
  }

  /** Waits for this word, and takes it from `seen` with all words before it. */
  upTo(word: string): Promise<string[]> {
    return eventually(`the client receives ${word}`, () => {
      if (!this.seen.includes(word)) throw new Error(JSON.stringify(this.messages.slice(-3)));
      return this.seen.splice(0, this.seen.indexOf(word) + 1);
    });
  }

  /** Waits until the port has closed the connection, and returns what is left in `seen`. */
  async closed(): Promise<string[]> {
    await eventually('the connection is closed', () => this.socket.destroyed);
    return this.seen;
  }

  /** Sends a cancel request for this session to a port, and waits until it is handled. */
  async cancelAt(url: string): Promise<void> {
    const { processID, secretKey } = this.messages.find(({ name }) => name === 'backendKeyData')!;
    await once(new Wire(url).send(serialize.cancel(processID!, secretKey!)).socket, 'close');
  }

  [Symbol.dispose](): void {
    this.socket.destroy();
  }
}

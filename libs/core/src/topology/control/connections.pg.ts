/**
 * One connection to each node, for the control plane of a process. Raft's storage, its messages and the proposals all
 * share this connection, so nobody may begin a transaction on it or wait for a lock. A lost connection is opened again.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { connect, closeClient, type ConnectOptions } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { openAddress } from '../stored-address.ts';
import type { TopologyNode } from '../topology.ts';
import type { KeptConnections } from '../../postgres/kept-connections.pg.ts';

const options = {
  patience: 'brief',
  answerWithinMs: 5000,
  pipeline: true,
  byKey: true,
} as const;

/**
 * An unused connection is closed after this time. After an election, a follower needs only the connection to the
 * leader.
 */
const unusedMs = 20_000;

interface Ready {
  readonly client: pg.Client;
  readonly url: string;
  readonly giveBack: (() => void) | undefined;
}

export class ControlConnections implements AsyncDisposable {
  readonly #listed: readonly NodeAddress[];
  readonly #options: ConnectOptions;
  readonly #kept: KeptConnections | undefined;
  readonly #opened = new Map<string, Promise<pg.Client>>();
  readonly #usedAtMs = new Map<string, number>();
  /** For each promise of `#opened` that has resolved: the client, and the address that it is connected to. */
  readonly #ready = new WeakMap<Promise<pg.Client>, Ready>();

  /** `listed` has the addresses from the settings. Any other node is reached at its address in the topology. */
  constructor(
    listed: readonly NodeAddress[],
    {
      kept,
      application = 'pgquorum control',
    }: { kept?: KeptConnections | undefined; application?: string } = {},
  ) {
    this.#options = { ...options, application };
    this.#kept = kept;
    this.#listed = listed;
  }

  addressOf({ name, zone, weight, url }: TopologyNode): NodeAddress {
    const listed = this.#listed.find((node) => node.name === name);
    return listed ?? { name, zone, weight, url: openAddress(url!, this.#listed) };
  }

  /** Throws `node_unreachable`. */
  on(address: ClusterNode['address']): Promise<pg.Client> {
    const { name } = address;
    this.#usedAtMs.set(name, monotonicMs());
    const open = this.#opened.get(name);
    if (open !== undefined) return open;
    // These connections do not count towards the connection limit of a gateway: a cluster decision must not wait for
    // other work.
    const server = { name, url: address.url, expected: address.expected };
    const forget = (): void => void (this.#opened.get(name) === opening && this.#opened.delete(name));
    const lending =
      this.#kept?.lend(server, this.#options) ??
      connect(server, this.#options).then((client) => ({ client, giveBack: undefined }));
    const opening: Promise<pg.Client> = lending.then(({ client, giveBack }) => {
      client.once('end', forget);
      const back = giveBack && (() => (client.off('end', forget), giveBack()));
      this.#ready.set(opening, { client, url: address.url, giveBack: back });
      return client;
    });
    opening.catch(forget);
    this.#opened.set(name, opening);
    return opening;
  }

  /** Returns the connection to the node if it is already open. Never opens one. */
  ifOpen({ name, url }: NodeAddress): pg.Client | undefined {
    const opening = this.#opened.get(name);
    const ready = opening && this.#ready.get(opening);
    this.#usedAtMs.set(name, monotonicMs());
    return ready?.url === url ? ready.client : undefined;
  }

  async closeUnused(except: string): Promise<void> {
    const isUnused = (name: string): boolean =>
      name !== except && monotonicMs() - this.#usedAtMs.get(name)! > unusedMs;
    await Promise.all([...this.#opened.keys()].filter(isUnused).map((name) => this.close(name)));
  }

  /**
   * Returns the open connections to `KeptConnections`, if they came from there. Never call this after a Raft member has
   * used the connections.
   */
  giveBack(): void {
    for (const [name, opening] of this.#opened) {
      const giveBack = this.#ready.get(opening)?.giveBack;
      if (giveBack !== undefined && this.#opened.delete(name)) giveBack();
    }
  }

  async close(name: string): Promise<void> {
    const opening = this.#opened.get(name);
    this.#opened.delete(name);
    await opening?.then(closeClient, () => undefined); // ignore a connection that failed to open
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#opened.keys()].map((name) => this.close(name)));
  }
}

/**
 * Messages between gateways, which do not know each other's addresses. A message is a row in pgquorum.gateway_message
 * of any node, and a notification. A message may get lost, so relay.ts sends it again.
 *
 * While a gateway needs messages, it listens on one connection to every node. So it can still be reached after the loss
 * of a node. The name of that session in pg_stat_activity shows other gateways that the gateway is alive. An advisory
 * lock would not do, because any role can take it. Any role can also listen and notify, so the message is not put into
 * the notification's payload.
 */
import type pg from 'pg';
import type { Node, Nodes } from '#core/nodes/index.pg.ts';
import { PendingWork } from '#core/platform/pending-work.ts';
import { closeClient, connect, connectionProblem } from '#core/postgres/connect.pg.ts';
import { keepAliveSql } from '#core/postgres/lock-session.pg.ts';
import { poolerBetween } from '#core/postgres/pooler.pg.ts';

export interface MailboxOptions {
  /** The name under which others find this process. Only letters and digits. */
  readonly name: string;
  /** A message that nobody has taken is deleted after this time. */
  readonly keptMs: number;
  readonly onMessage: (body: string, via: Node) => void;
}

export type Delivery =
  | 'delivered'
  /** The receiver listens on none of the nodes that have answered. */
  | 'absent'
  /** No node has answered. The message may have been stored. */
  | 'failed';

const application = 'pgquorum relay';
const answerWithinMs = 10_000;

/** The name of the session and of the channel. */
const addressOf = (name: string): string => `${application} ${name}`;

const sendSql = `with stored as (
    insert into pgquorum.gateway_message (receiver, body, expires_at)
    select $1::text, $2, clock_timestamp() + $3 * interval '1 ms' where exists (
      select from pg_stat_activity a where a.application_name = $1::text and a.datname = current_database()
        and has_table_privilege(a.usesysid, 'pgquorum.gateway_message', 'delete'))
    returning receiver)
  select pg_notify(s.receiver, '') from stored s`;

const takeSql = `with taken as (
    delete from pgquorum.gateway_message m where m.receiver = $1 returning m.body, m.expires_at)
  select t.body from taken t where t.expires_at > clock_timestamp() order by t.expires_at`;

const sweepSql = `delete from pgquorum.gateway_message m where (m.receiver, m.id) in (
  select o.receiver, o.id from pgquorum.gateway_message o
  where o.expires_at < clock_timestamp() for update skip locked)`;

/** The connection to one node. */
interface Link {
  readonly client: pg.Client;
  /**
   * Whether a statement that fetches the messages is running (`once`), and whether another one must follow it
   * (`again`).
   */
  taking: 'no' | 'once' | 'again';
}

export class Mailbox {
  readonly #nodes: Nodes;
  readonly #options: MailboxOptions;
  readonly #links = new Map<Node, Link>();
  readonly #opening = new Map<Node, Promise<void>>();
  readonly #closing = new PendingWork();
  /** Nodes behind a pooler in transaction mode, where `listen` does not work. */
  readonly #pooled = new WeakSet<Node>();
  #problem = 'no node is available';
  #isWanted = false;

  constructor(nodes: Nodes, options: MailboxOptions) {
    this.#nodes = nodes;
    this.#options = options;
  }

  /** Why this process listens on no node. Null if it listens. */
  get problem(): string | null {
    return this.#links.size > 0 ? null : this.#problem;
  }

  /** Resolves when this process listens on at least one node, or when that has failed on all nodes. */
  async open(): Promise<void> {
    this.#isWanted = true;
    if (this.#links.size === 0) this.#openMissing();
    while (this.#links.size === 0 && this.#opening.size > 0) await Promise.race(this.#opening.values());
  }

  /** Call this regularly while the mailbox is open. It replaces lost connections, and deletes old messages. */
  maintain(): void {
    for (const [node, link] of this.#links)
      if (!this.#nodes.all.includes(node)) this.#drop(node, link);
      else if (link.taking === 'no') void this.#take(node, link, { sweeps: true });
    this.#openMissing();
  }

  /** The nodes on which this process listens, nearest first. */
  get carriers(): Node[] {
    const names = [...this.#links.keys()].map(({ name }) => name);
    return this.#nodes.inOrder(names, 'nearest');
  }

  /** Stores the message on the first node on which the receiver listens. Never rejects. */
  async send(receiver: string, body: string, first: Node | undefined): Promise<Delivery> {
    let delivery: Delivery = 'failed';
    for (const node of new Set([...(first ? [first] : []), ...this.carriers])) {
      const link = this.#links.get(node);
      if (link === undefined) continue;
      try {
        const { rowCount } = await link.client.query(sendSql, [
          addressOf(receiver),
          body,
          this.#options.keptMs,
        ]);
        if (rowCount === 1) return 'delivered';
        delivery = 'absent';
      } catch (cause) {
        this.#failed(node, cause, link);
      }
    }
    return delivery;
  }

  /** Closes all connections. The mailbox can be opened again afterwards. */
  async close(): Promise<void> {
    this.#isWanted = false;
    for (const [node, link] of this.#links) this.#drop(node, link);
    await Promise.all(this.#opening.values());
    await this.#closing.ended();
  }

  #openMissing(): void {
    if (!this.#isWanted) return;
    for (const node of this.#nodes.serving) {
      if (!node.takesWrites || this.#links.has(node) || this.#opening.has(node) || this.#pooled.has(node))
        continue;
      const opening = this.#listen(node).catch((cause: unknown) => this.#failed(node, cause));
      this.#opening.set(
        node,
        opening.finally(() => this.#opening.delete(node)),
      );
    }
  }

  async #listen(node: Node): Promise<void> {
    const server = { ...node.address, places: undefined };
    const client = await connect(server, { application, answerWithinMs, patience: 'brief' });
    const link: Link = { client, taking: 'no' };
    const unregister = node.whenLost(() => void closeClient(client));
    client.once('end', () => {
      unregister();
      if (this.#links.get(node) !== link) return;
      this.#links.delete(node);
      this.#openMissing();
    });
    try {
      if ((await poolerBetween(client, server)) === 'transaction') {
        this.#pooled.add(node);
        throw new Error('a pooler in transaction mode answers at its address; use the address of the server');
      }
      client.on('notification', () => void this.#take(node, link));
      const address = addressOf(this.#options.name);
      await client.query(`${keepAliveSql}; listen "${address}"; set application_name = '${address}'`);
      if (this.#isWanted) this.#links.set(node, link);
    } finally {
      if (this.#links.get(node) !== link) await closeClient(client);
    }
  }

  async #take(node: Node, link: Link, { sweeps = false } = {}): Promise<void> {
    if (link.taking !== 'no') {
      link.taking = 'again';
      return;
    }
    link.taking = 'once';
    try {
      if (sweeps) await link.client.query(sweepSql);
      const { rows } = await link.client.query<{ body: string }>(takeSql, [addressOf(this.#options.name)]);
      for (const { body } of rows) this.#options.onMessage(body, node);
    } catch (cause) {
      return this.#failed(node, cause, link);
    }
    const isAgain = (link.taking as Link['taking']) === 'again';
    link.taking = 'no';
    if (isAgain) void this.#take(node, link);
  }

  #failed(node: Node, cause: unknown, link?: Link): void {
    this.#problem = `node ${node.name}: ${connectionProblem(cause)}`.replace(/^(node \S+ )\1/, '$1');
    if (link !== undefined) this.#drop(node, link);
  }

  #drop(node: Node, link: Link): void {
    if (this.#links.get(node) === link) this.#links.delete(node);
    this.#closing.add(closeClient(link.client));
  }
}

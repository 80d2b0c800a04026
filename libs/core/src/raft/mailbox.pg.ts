/**
 * Carries Raft messages through the nodes' databases, so that no port has to be opened. A message is a row in the table
 * pgquorum.raft_message of its receiver (migrations/000010_consensus.sql). Its sender numbers it.
 *
 * The receiver reads above the last number that it knows, and later deletes all rows but the last of each sender: the
 * sender continues from it when it connects again. The table is unlogged. If the server crashes, both connect again and
 * begin with an empty table.
 *
 * NOTIFY only wakes the receiver earlier. It is sent apart from the rows, because it takes a lock of the whole server
 * until its transaction ends. Heartbeats do without it.
 */
import type pg from 'pg';
import { pause } from '../platform/loops.ts';
import { runPrepared } from '../postgres/driver/statements.pg.ts';
import { settled } from '../postgres/settled.ts';
import { toCommonMoment } from '../platform/common-moment.ts';
import type { NodeId } from './core/quorum.ts';
import type { Envelope } from './core/recovery.ts';
import type { RaftTransport } from './ports.ts';
import { decode, encode } from './wire.ts';

/** One pipelined connection to the database of each member. It may be shared with other short statements. */
export interface MemberConnections {
  /** Undefined if the address of the member is not known. */
  on(member: NodeId): Promise<pg.Client | undefined>;
  /** The connection has failed. The next call of `on` opens a new one. */
  drop(member: NodeId): Promise<void>;
}

export interface MailboxOptions {
  readonly member: NodeId;
  /** All members, this one included. They may change while the group changes. */
  readonly members: () => readonly NodeId[];
  readonly connections: MemberConnections;
  /** How often to poll for messages if no notification comes. About the interval of heartbeats. */
  readonly everyMs: number;
}

const channel = 'pgquorum_raft';
/** A node that does not answer is left alone for this time. Its messages are dropped. */
const restMs = 1_000;
const waitingMax = 10_000;
const readMax = 1_000;
const deleteEveryMs = 10_000;

const lastSql = 'select coalesce(max(m.number), 0) as last from pgquorum.raft_message m where m.sender = $1';
const insertSql = `insert into pgquorum.raft_message (sender, number, body)
  select $1, $2::bigint + b.place, b.body from unnest($3::text[]) with ordinality as b (body, place)`;
const hintSql = `select pg_notify('${channel}', '')`;
const readSql = `select m.sender, m.number, m.body
  from unnest($1::integer[], $2::bigint[]) as k (sender, after)
    cross join lateral (
      select m.sender, m.number, m.body from pgquorum.raft_message m
      where m.sender = k.sender and m.number > k.after order by m.number limit ${readMax}
    ) m`;
const deleteSql = `delete from pgquorum.raft_message m
  using unnest($1::integer[], $2::bigint[], $3::bigint[]) as k (sender, deleted, read)
  where m.sender = k.sender and m.number > k.deleted and m.number < k.read`;

function isUrgent(envelope: Envelope): boolean {
  if (envelope.kind !== 'message') return true;
  const { kind } = envelope.message;
  return kind !== 'heartbeat' && kind !== 'heartbeat-answer';
}

/** Such a message only carries the commit index. While proposals come, the next entries follow in a moment. */
const mayLinger = (envelope: Envelope): boolean =>
  envelope.kind === 'message' && envelope.message.kind === 'append' && envelope.message.entries.length === 0;
const lingerMs = 5;

/** Sends to one node, one batch after the other. */
class Outbox {
  readonly #sender: NodeId;
  readonly #receiver: NodeId;
  readonly #connections: MemberConnections;
  #waiting: Envelope[] = [];
  #client: pg.Client | undefined;
  #last = 0;
  #restsUntil = 0;
  #sending: Promise<void> | undefined;
  #isSending = false;
  #lingering: NodeJS.Timeout | undefined;

  constructor(sender: NodeId, receiver: NodeId, connections: MemberConnections) {
    this.#sender = sender;
    this.#receiver = receiver;
    this.#connections = connections;
  }

  send(envelope: Envelope): void {
    if (performance.now() < this.#restsUntil || this.#waiting.length >= waitingMax) return;
    this.#waiting.push(envelope);
    if (mayLinger(envelope)) this.#lingering ??= setTimeout(() => this.#flush(), lingerMs);
    // Messages that the core sends at the same moment go in one batch.
    else queueMicrotask(() => this.#flush());
  }

  #flush(): void {
    clearTimeout(this.#lingering);
    this.#lingering = undefined;
    if (this.#isSending) return;
    this.#isSending = true;
    this.#sending = this.#sendAll();
  }

  async close(): Promise<void> {
    this.#restsUntil = Infinity;
    this.#flush();
    await this.#sending;
  }

  async #sendAll(): Promise<void> {
    while (this.#waiting.length > 0) {
      const batch = this.#waiting;
      this.#waiting = [];
      try {
        await this.#write(batch);
      } catch {
        // Messages may get lost. Raft resends those that matter.
        this.#restsUntil = Math.max(this.#restsUntil, performance.now() + restMs);
        this.#waiting = [];
        this.#client = undefined;
        await this.#connections.drop(this.#receiver);
      }
    }
    this.#isSending = false;
  }

  async #write(batch: readonly Envelope[]): Promise<void> {
    const client = await this.#connections.on(this.#receiver);
    if (client === undefined) return;
    if (client !== this.#client) {
      const { rows } = await client.query<{ last: string }>(lastSql, [this.#sender]);
      [this.#client, this.#last] = [client, Number(rows[0]!.last)];
    }
    const values = [this.#sender, this.#last, batch.map(encode)];
    // Two transactions, but one round trip.
    await settled([
      runPrepared(client, { name: 'raft send', text: insertSql, values }),
      batch.some(isUrgent)
        ? runPrepared(client, { name: 'raft hint', text: hintSql, values: [] })
        : undefined,
    ]);
    this.#last += batch.length;
  }
}

interface Position {
  read: number;
  deleted: number;
}

export class PostgresMailbox implements RaftTransport {
  readonly #options: MailboxOptions;
  readonly #outboxes = new Map<NodeId, Outbox>();
  readonly #stopping = new AbortController();
  readonly #started = Promise.withResolvers<void>();
  /** Resolved when there may be envelopes. */
  #hint = Promise.withResolvers<void>();
  #receiving: Promise<void> | undefined;

  constructor(options: MailboxOptions) {
    this.#options = options;
  }

  /** Resolves when the mailbox receives, or its first attempt has failed. */
  start(receive: (envelope: Envelope) => void): Promise<void> {
    this.#receiving = this.#receiveAll(receive);
    return this.#started.promise;
  }

  send(envelopes: readonly Envelope[]): void {
    const { member, connections } = this.#options;
    for (const envelope of envelopes) {
      const { to } = envelope;
      const outbox = this.#outboxes.get(to) ?? new Outbox(member, to, connections);
      this.#outboxes.set(to, outbox);
      outbox.send(envelope);
    }
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    this.#hint.resolve();
    await this.#receiving;
    await Promise.all([...this.#outboxes.values()].map((outbox) => outbox.close()));
  }

  async #receiveAll(receive: (envelope: Envelope) => void): Promise<void> {
    const { signal } = this.#stopping;
    while (!signal.aborted) {
      try {
        await this.#receiveOnce(receive);
      } catch {
        // The database does not answer. Then the storage fails too, and reports the reason.
        this.#started.resolve();
        await this.#options.connections.drop(this.#options.member);
        await pause(restMs, signal);
      }
    }
  }

  /** Reads until the connection is lost. */
  async #receiveOnce(receive: (envelope: Envelope) => void): Promise<void> {
    const { member, connections, everyMs } = this.#options;
    const { signal } = this.#stopping;
    const client = (await connections.on(member))!;
    const onHint = (notice: pg.Notification): void =>
      void (notice.channel === channel && this.#hint.resolve());
    client.on('notification', onHint);
    try {
      await client.query(`listen ${channel}`);
      const positions = new Map<NodeId, Position>();
      let deletedAt = performance.now();
      while (!signal.aborted) {
        this.#hint = Promise.withResolvers();
        const isMore = await this.#read(client, positions, receive);
        this.#started.resolve();
        if (performance.now() - deletedAt > deleteEveryMs) {
          await this.#delete(client, positions);
          deletedAt = performance.now();
        }
        if (isMore || signal.aborted) continue;
        const timer = setTimeout(this.#hint.resolve, toCommonMoment(everyMs, Date.now()));
        await this.#hint.promise;
        clearTimeout(timer);
      }
    } finally {
      client.off('notification', onHint);
    }
  }

  /** True if there may be more. */
  async #read(
    client: pg.Client,
    positions: Map<NodeId, Position>,
    receive: (envelope: Envelope) => void,
  ): Promise<boolean> {
    const { member, members } = this.#options;
    for (const sender of members()) {
      if (sender === member || positions.has(sender)) continue;
      // Messages that were sent before this process started are out of date.
      const { rows } = await client.query<{ last: string }>(lastSql, [sender]);
      positions.set(sender, { read: Number(rows[0]!.last), deleted: 0 });
    }
    const { rows } = await client.query<{ sender: NodeId; number: string; body: string }>({
      name: 'raft receive',
      text: readSql,
      values: [[...positions.keys()], [...positions.values()].map(({ read }) => read)],
    });
    for (const { sender, number, body } of rows) {
      positions.get(sender)!.read = Number(number);
      receive(decode(body) as Envelope);
    }
    return rows.length >= readMax;
  }

  async #delete(client: pg.Client, positions: ReadonlyMap<NodeId, Position>): Promise<void> {
    const all = [...positions.values()];
    await client.query(deleteSql, [
      [...positions.keys()],
      all.map(({ deleted }) => deleted),
      all.map(({ read }) => read),
    ]);
    for (const position of all) position.deleted = Math.max(position.deleted, position.read - 1);
  }
}

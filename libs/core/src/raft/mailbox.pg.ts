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
/** So many batches may be on their way to a far node. Further messages wait, and then go in one batch. */
const flightsMax = 8;
/** A node that answers sooner gets one batch at a time. Larger batches save more there than the wait costs. */
const nearMs = 10;
const readMax = 1_000;
const deleteEveryMs = 10_000;

const lastSql = 'select coalesce(max(m.number), 0) as last from pgquorum.raft_message m where m.sender = $1';
const insertSql = `insert into pgquorum.raft_message (sender, number, body)
  select $1, $2::bigint + b.place, b.body from unnest($3::text[]) with ordinality as b (body, place)`;
/** An idle group sends the same message again and again. The receiver keeps the last one, so it need not travel. */
const repeatSql = `insert into pgquorum.raft_message (sender, number, body)
  select m.sender, m.number + 1, m.body from pgquorum.raft_message m where m.sender = $1 and m.number = $2`;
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

/** Sends to one node. A batch does not wait for the answer to the one before it, which would cost a round trip. */
class Outbox {
  readonly #sender: NodeId;
  readonly #receiver: NodeId;
  readonly #connections: MemberConnections;
  #waiting: Envelope[] = [];
  #client: pg.Client | undefined;
  #last = 0;
  /** The body of the message with the number `#last`, if it is a heartbeat or the answer to one. */
  #repeatable: string | undefined;
  #restsUntil = 0;
  /** The time that the last batch took. */
  #tookMs = 0;
  #sending: Promise<void> | undefined;
  #isSending = false;
  /** The batches that have no answer yet. They never reject. */
  readonly #flights = new Set<Promise<void>>();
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
    await Promise.all(this.#flights);
  }

  async #sendAll(): Promise<void> {
    while (this.#waiting.length > 0) {
      if (this.#flights.size >= (this.#tookMs < nearMs ? 1 : flightsMax)) {
        await Promise.race(this.#flights);
        continue;
      }
      const client = await this.#connect().catch(() => this.#rest());
      const batch = this.#waiting.splice(0);
      if (client === undefined || batch.length === 0) continue;
      const flight: Promise<void> = this.#write(client, batch)
        .catch(() => (this.#client === client ? this.#rest() : undefined))
        .finally(() => this.#flights.delete(flight));
      this.#flights.add(flight);
    }
    this.#isSending = false;
  }

  /** Messages may get lost. Raft resends those that matter. */
  async #rest(): Promise<undefined> {
    this.#restsUntil = Math.max(this.#restsUntil, performance.now() + restMs);
    this.#waiting = [];
    this.#client = undefined;
    await this.#connections.drop(this.#receiver);
  }

  async #connect(): Promise<pg.Client | undefined> {
    const client = await this.#connections.on(this.#receiver);
    if (client !== undefined && client !== this.#client) {
      const { rows } = await client.query<{ last: string }>(lastSql, [this.#sender]);
      [this.#client, this.#last, this.#repeatable] = [client, Number(rows[0]!.last), undefined];
    }
    return client;
  }

  /** The server runs the batches of a connection in their order, so the receiver sees the numbers in order. */
  async #write(client: pg.Client, batch: readonly Envelope[]): Promise<void> {
    const bodies = batch.map(encode);
    const values = [this.#sender, this.#last];
    const isRepeat = bodies.length === 1 && bodies[0] === this.#repeatable;
    this.#last += batch.length;
    this.#repeatable = isUrgent(batch.at(-1)!) ? undefined : bodies.at(-1);
    const beganMs = performance.now();
    // Two transactions, but one round trip.
    const [{ rowCount }] = await settled([
      isRepeat
        ? runPrepared(client, { name: 'again', text: repeatSql, values })
        : runPrepared(client, { name: 'raft send', text: insertSql, values: [...values, bodies] }),
      batch.some(isUrgent)
        ? runPrepared(client, { name: 'raft hint', text: hintSql, values: [] })
        : undefined,
    ]);
    // Somebody has deleted the last message. This one is lost, and the next one travels whole.
    if (rowCount === 0) this.#repeatable = undefined;
    this.#tookMs = performance.now() - beganMs;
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

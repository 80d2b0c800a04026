/**
 * Carries Raft messages through the nodes' databases, so that no port has to be opened. A message is a row in the table
 * pgquorum.raft_message of its receiver (migrations/000010_consensus.sql). Each sender numbers its messages.
 *
 * The receiver reads above the last number that it knows, and later deletes all but the last rows of each sender: a
 * sender that connects again continues its numbering from these rows. The table is unlogged. If the server crashes,
 * sender and receiver connect again and begin with an empty table.
 *
 * NOTIFY only wakes the receiver earlier. It is sent in a transaction of its own, because it holds a server-wide lock
 * until that transaction ends. Heartbeats are sent without NOTIFY.
 *
 * In an idle group, a distant follower sends no message to answer a heartbeat. It answers "in place": it sets a flag in
 * the row of the heartbeat, and the leader reads the flag when it sends the next heartbeat. The leader then handles the
 * follower's last real answer again, which is safe: any message may arrive twice.
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { runPrepared } from '../postgres/driver/statements.pg.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { toCommonMoment } from '../platform/common-moment.ts';
import { clearTimer, monotonicMs, pause, setTimer, wallClockMs, type Timer } from '../platform/runtime.ts';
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
/** After a node fails to answer, nothing is sent to it for this time. Messages to it are dropped. */
const retryPauseMs = 1_000;
const waitingMax = 10_000;
/** The most batches that may be on their way to a far node. Further messages wait, and then go in one batch. */
const sendsMax = 8;
/**
 * A node that answers within this time is near, and gets one batch at a time. The larger batches save more than the
 * short wait costs.
 */
const nearMs = 10;
const readMax = 1_000;
const deleteEveryMs = 10_000;
/** How many of a sender's last rows are kept, and searched for the flag that answers a heartbeat in place. */
const keptRows = 4;
/**
 * After this many heartbeats, the follower must answer with a message instead of a flag. That proves that the follower
 * can still reach the leader's database.
 */
const inPlaceMax = 20;

const lastSql = 'select coalesce(max(m.number), 0) as last from pgquorum.raft_message m where m.sender = $1';
/**
 * A message number may be taken already: a process that ran this member until a moment ago may still send, and use the
 * same numbers. Such a message is not inserted, and `#write` then drops the connection.
 */
const insertSql = `insert into pgquorum.raft_message (sender, number, body)
  select $1, $2::bigint + b.place, b.body from unnest($3::text[]) with ordinality as b (body, place)
  on conflict do nothing`;
/**
 * An idle group sends the same message again and again. So this statement copies the last row on the receiver instead
 * of sending the body. It also reads and clears the flags that answer heartbeats in place. In the usual case, where it
 * finds both the last row and a flag, it returns no row.
 */
const repeatSql = (isAnswered: 'null' | 'false'): string => `with repeated as (
    insert into pgquorum.raft_message (sender, number, body, is_answered)
    select m.sender, m.number + 1, m.body, ${isAnswered} from pgquorum.raft_message m
    where m.sender = $1 and m.number = $2 on conflict do nothing returning true
  ), fetched as (
    update pgquorum.raft_message m set is_answered = null
    where m.sender = $1 and m.number > $2 - ${keptRows} and m.is_answered returning true
  )
  select r as "isRepeated", a as "isAnswered"
  from (select exists (select from repeated) as r, exists (select from fetched) as a offset 0) o where not (r and a)`;
const repeats = {
  plain: { name: 'again', text: repeatSql('null') },
  inPlace: { name: 'ping', text: repeatSql('false') },
};
const ackSql = 'update pgquorum.raft_message m set is_answered = true where m.sender = $1 and m.number = $2';
const hintSql = `select pg_notify('${channel}', '')`;
const readSql = `select m.sender, m.number, m.body, m.is_answered is false as "isFetched"
  from unnest($1::integer[], $2::bigint[]) as k (sender, after)
    cross join lateral (
      select m.sender, m.number, m.body, m.is_answered from pgquorum.raft_message m
      where m.sender = k.sender and m.number > k.after order by m.number limit ${readMax}
    ) m`;
const deleteSql = `delete from pgquorum.raft_message m
  using unnest($1::integer[], $2::bigint[], $3::bigint[]) as k (sender, deleted, old)
  where m.sender = k.sender and m.number > k.deleted and m.number <= k.old`;

const kindOf = (envelope: Envelope) => (envelope.kind === 'message' ? envelope.message.kind : envelope.kind);
const isUrgent = (envelope: Envelope): boolean =>
  kindOf(envelope) !== 'heartbeat' && kindOf(envelope) !== 'heartbeat-answer';

/**
 * An append without entries only carries the commit index, so it may wait `lingerMs`. While proposals arrive, the next
 * entries follow in a moment.
 */
const mayLinger = (envelope: Envelope): boolean =>
  envelope.kind === 'message' && envelope.message.kind === 'append' && envelope.message.entries.length === 0;
const lingerMs = 5;

/**
 * Sends to one node. A batch to a far node does not wait for the answer to the previous batch, which would cost a round
 * trip.
 */
class Outbox {
  readonly #sender: NodeId;
  readonly #receiver: NodeId;
  readonly #connections: MemberConnections;
  #waiting: Envelope[] = [];
  #client: pg.Client | undefined;
  #last = 0;
  /** The body of the message with the number `#last`, if it is a heartbeat or the answer to one. */
  #repeatable: string | undefined;
  readonly #receive: (envelope: Envelope) => void;
  /** The last envelope from the node, if it answers a heartbeat, and the number of heartbeats since. */
  #answer: { readonly envelope: Envelope; beats: number } | undefined;
  /** The number of the last message from the node, if that message may be answered in place, by a flag in its row. */
  #toAck: number | undefined;
  #pausedUntil = 0;
  /** The time that the last batch took. */
  #tookMs = 0;
  #sending: Promise<void> | undefined;
  #isSending = false;
  /** The batches that have no answer yet. They never reject. */
  readonly #inFlight = new Set<Promise<void>>();
  #lingering: Timer | undefined;

  constructor(options: MailboxOptions, receiver: NodeId, receive: (envelope: Envelope) => void) {
    this.#sender = options.member;
    this.#receiver = receiver;
    this.#connections = options.connections;
    this.#receive = receive;
  }

  /** Call this for each envelope from the node. Call it without arguments if envelopes may have been missed. */
  heard(envelope?: Envelope, toAck?: number): void {
    const isAnswer = envelope !== undefined && kindOf(envelope) === 'heartbeat-answer';
    this.#answer = isAnswer ? { envelope, beats: 0 } : undefined;
    this.#toAck = toAck;
  }

  send(envelope: Envelope): void {
    if (monotonicMs() < this.#pausedUntil || this.#waiting.length >= waitingMax) return;
    this.#waiting.push(envelope);
    if (mayLinger(envelope)) this.#lingering ??= setTimer(() => this.#flush(), lingerMs);
    // Messages that the core sends at the same moment go in one batch.
    else queueMicrotask(() => this.#flush());
  }

  #flush(): void {
    clearTimer(this.#lingering);
    this.#lingering = undefined;
    if (this.#isSending) return;
    this.#isSending = true;
    this.#sending = this.#sendAll();
  }

  async close(): Promise<void> {
    this.#pausedUntil = Infinity;
    this.#flush();
    await this.#sending;
    await Promise.all(this.#inFlight);
  }

  async #sendAll(): Promise<void> {
    while (this.#waiting.length > 0) {
      if (this.#inFlight.size >= (this.#tookMs < nearMs ? 1 : sendsMax)) {
        await Promise.race(this.#inFlight);
        continue;
      }
      const client = await this.#connect().catch(() => this.#pause());
      const batch = this.#waiting.splice(0);
      if (client === undefined || batch.length === 0) continue;
      const sending: Promise<void> = this.#write(client, batch)
        .catch(() => (this.#client === client ? this.#pause() : undefined))
        .finally(() => this.#inFlight.delete(sending));
      this.#inFlight.add(sending);
    }
    this.#isSending = false;
  }

  /** Messages may get lost. Raft resends those that matter. */
  async #pause(): Promise<undefined> {
    this.#pausedUntil = Math.max(this.#pausedUntil, monotonicMs() + retryPauseMs);
    this.#waiting = [];
    this.#client = undefined;
    await this.#connections.drop(this.#receiver);
  }

  async #connect(): Promise<pg.Client | undefined> {
    const client = await this.#connections.on(this.#receiver);
    if (client !== undefined && client !== this.#client) {
      const { rows } = await client.query<{ last: string }>(lastSql, [this.#sender]);
      this.#client = client;
      this.#last = Number(rows[0]!.last);
      this.#repeatable = undefined;
    }
    return client;
  }

  /** The server runs the batches of a connection in their order, so the receiver sees the numbers in order. */
  async #write(client: pg.Client, batch: readonly Envelope[]): Promise<void> {
    const bodies = batch.map(encode);
    const isRepeat = bodies.length === 1 && bodies[0] === this.#repeatable;
    // Answer in place only if nothing is in flight. The flag stands for our last answer, so that answer must have
    // arrived first.
    if (isRepeat && this.#toAck !== undefined && this.#inFlight.size === 0) return this.#ack(this.#toAck);
    const values = [this.#sender, this.#last];
    this.#last += batch.length;
    this.#repeatable = isUrgent(batch.at(-1)!) ? undefined : bodies.at(-1);
    const beganMs = monotonicMs();
    // Two transactions, but one round trip.
    const [inserted] = await awaitAll([
      isRepeat
        ? this.#repeat(client, values)
        : runPrepared(client, { name: 'raft send', text: insertSql, values: [...values, bodies] }),
      batch.some(isUrgent)
        ? runPrepared(client, { name: 'raft hint', text: hintSql, values: [] })
        : undefined,
    ]);
    this.#tookMs = monotonicMs() - beganMs;
    // Throwing drops the connection. The next connection reads the last number again.
    if (inserted !== undefined && inserted.rowCount !== bodies.length)
      throw new PgquorumError('lock_lost', 'another process has sent messages for this member');
  }

  async #repeat(client: pg.Client, values: unknown[]): Promise<void> {
    const beats = this.#answer === undefined ? Infinity : ++this.#answer.beats;
    // At `inPlaceMax`, ask for the answer as a message. The next few heartbeats are answered in place again, while that
    // message travels.
    const isInPlace = this.#tookMs >= nearMs && beats !== inPlaceMax && beats < inPlaceMax + keptRows;
    const { rows } = await runPrepared<{ isRepeated: boolean; isAnswered: boolean }>(client, {
      ...(isInPlace ? repeats.inPlace : repeats.plain),
      values,
    });
    const { isRepeated = true, isAnswered = true } = rows[0] ?? {};
    // The copy failed, because the last row was deleted or the next number was taken. So this message is lost, and the
    // next message is sent with its body.
    if (!isRepeated) this.#repeatable = undefined;
    if (isAnswered && this.#answer !== undefined) this.#receive(this.#answer.envelope);
  }

  async #ack(number: number): Promise<void> {
    const own = (await this.#connections.on(this.#sender))!;
    await runPrepared(own, { name: 'raft ack', text: ackSql, values: [this.#receiver, number] });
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
  #receive: (envelope: Envelope) => void = () => undefined;

  constructor(options: MailboxOptions) {
    this.#options = options;
  }

  /** Resolves when the mailbox has begun to receive, or its first attempt has failed. */
  start(receive: (envelope: Envelope) => void): Promise<void> {
    this.#receive = receive;
    this.#receiving = this.#receiveAll();
    return this.#started.promise;
  }

  send(envelopes: readonly Envelope[]): void {
    for (const envelope of envelopes) this.#outbox(envelope.to).send(envelope);
  }

  #outbox(to: NodeId): Outbox {
    const outbox =
      this.#outboxes.get(to) ?? new Outbox(this.#options, to, (envelope) => this.#receive(envelope));
    this.#outboxes.set(to, outbox);
    return outbox;
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    this.#hint.resolve();
    await this.#receiving;
    await Promise.all([...this.#outboxes.values()].map((outbox) => outbox.close()));
  }

  async #receiveAll(): Promise<void> {
    const { signal } = this.#stopping;
    while (!signal.aborted) {
      try {
        await this.#receiveOnce();
      } catch {
        // The database does not answer. No need to report that here: the Raft storage fails too, and reports the
        // reason.
        this.#started.resolve();
        await this.#options.connections.drop(this.#options.member);
        await pause(retryPauseMs, signal);
      }
    }
  }

  /** Reads until the connection is lost. */
  async #receiveOnce(): Promise<void> {
    const { member, connections, everyMs } = this.#options;
    const { signal } = this.#stopping;
    const client = (await connections.on(member))!;
    const onHint = (notice: pg.Notification): void =>
      void (notice.channel === channel && this.#hint.resolve());
    client.on('notification', onHint);
    try {
      await client.query(`listen ${channel}`);
      const positions = new Map<NodeId, Position>();
      let deletedAt = monotonicMs();
      while (!signal.aborted) {
        this.#hint = Promise.withResolvers();
        const isMore = await this.#read(client, positions);
        this.#started.resolve();
        if (monotonicMs() - deletedAt > deleteEveryMs) {
          await this.#delete(client, positions);
          deletedAt = monotonicMs();
        }
        if (isMore || signal.aborted) continue;
        const timer = setTimer(this.#hint.resolve, toCommonMoment(everyMs, wallClockMs()));
        await this.#hint.promise;
        clearTimer(timer);
      }
    } finally {
      client.off('notification', onHint);
    }
  }

  /** Reads new messages and passes them to `#receive`. Returns true if more may be waiting. */
  async #read(client: pg.Client, positions: Map<NodeId, Position>): Promise<boolean> {
    const { member, members } = this.#options;
    for (const sender of members()) {
      if (sender === member || positions.has(sender)) continue;
      // Messages that were sent before this process started are out of date.
      const { rows } = await client.query<{ last: string }>(lastSql, [sender]);
      positions.set(sender, { read: Number(rows[0]!.last), deleted: 0 });
      this.#outbox(sender).heard();
    }
    const { rows } = await client.query<{ sender: NodeId; number: string; body: string; isFetched: boolean }>(
      {
        name: 'raft receive',
        text: readSql,
        values: [[...positions.keys()], [...positions.values()].map(({ read }) => read)],
      },
    );
    for (const { sender, number, body, isFetched } of rows) {
      positions.get(sender)!.read = Number(number);
      const envelope = decode(body) as Envelope;
      this.#outbox(sender).heard(envelope, isFetched ? Number(number) : undefined);
      this.#receive(envelope);
    }
    return rows.length >= readMax;
  }

  async #delete(client: pg.Client, positions: ReadonlyMap<NodeId, Position>): Promise<void> {
    const all = [...positions.values()];
    await client.query(deleteSql, [
      [...positions.keys()],
      all.map(({ deleted }) => deleted),
      all.map(({ read }) => read - keptRows),
    ]);
    for (const position of all) position.deleted = Math.max(position.deleted, position.read - keptRows);
  }
}

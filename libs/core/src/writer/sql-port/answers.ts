/**
 * Decides how much of a server's answers its client may see. Pure.
 *
 * Invariant: no frame that proves a commit passes before a wait has succeeded that began after this commit. Such frames
 * are:
 * - the tag COMMIT, and a ReadyForQuery outside a transaction, after the message of pgquorum.report_write;
 * - the tag COMMIT PREPARED, whose writes were reported to another session;
 * - the violation of a constraint, which proves the commit of another session.
 *
 * Some drivers return at the first row of `insert … returning`, so the rows and tags before these frames are held too.
 * That needs a ReadyForQuery to be due. Otherwise the client may be waiting for them before it sends its Sync.
 */
import { needsPeers, strongest, type Need } from '../../model/consistency.ts';
import { levels } from '../../platform/config/choices.ts';
import { isCondition } from '../../postgres/sqlstate.ts';
import { fieldOf, FrameScanner, type Frame } from './frames.ts';

/** If an answer is longer, only its end is held. */
export const tailBytesMax = 256 * 1024;

const nothing: Need = { level: 'one' };

/** A hold keeps back all bytes from an offset on. */
export interface Hold {
  readonly need: Need;
  readonly from: number;
  /** Whether the commit may have written a collection with a replication factor. */
  readonly hasShards: boolean;
}

export interface AnswersOptions {
  /** The level, copies and zones for commits that no trigger has reported. */
  readonly need: Need;
  readonly toServer: (bytes: Buffer) => void;
  readonly toClient: (bytes: Buffer) => void;
  /** The caller waits for the replicas, and then calls `release`. */
  readonly onHold: (hold: Hold) => void;
  /** Called if the server says that it is no longer the writer, or that it shuts down. */
  readonly onRefused: () => void;
}

export class Answers {
  /** The body of BackendKeyData, with which the statements of this session can be cancelled. */
  cancelKey: Buffer | undefined;
  readonly #options: AnswersOptions;
  readonly #client: FrameScanner;
  readonly #server: FrameScanner;
  /** Oldest first. */
  readonly #holds = new Set<Hold>();
  readonly #unsent: Buffer[] = [];
  /** These three are offsets in the stream to the client. The tail is the part that the next hold will keep back. */
  #sent = 0;
  #received = 0;
  #tail = 0;
  #tailHasResults = false;
  #isBetweenFrames = true;
  /** Triggers have reported this level and demand in the current transaction. Its hold will wait for them. */
  #need = nothing;
  #hasShards = false;
  /** How many ReadyForQuery messages the server owes. The first one ends the login. */
  #due = 1;
  #syncsSinceStatement = 0;
  #hasUnsynced = false;
  #isInTransaction = false;

  constructor(options: AnswersOptions) {
    this.#options = options;
    this.#client = new FrameScanner({
      inspected: '',
      onFrame: ({ type }) => this.#noteRequest(type),
      onBytes: options.toServer,
    });
    this.#server = new FrameScanner({
      inspected: 'CEKNZ',
      onFrame: (answer) => this.#noteAnswer(answer),
      onBytes: (bytes) => {
        this.#unsent.push(bytes);
        this.#received += bytes.length;
      },
    });
  }

  get heldBytes(): number {
    return this.#received - this.#sent;
  }

  get isWaiting(): boolean {
    return this.#holds.size > 0;
  }

  /** Whether the server may be running a statement. */
  get isRunning(): boolean {
    return this.#due > 0 || this.#hasUnsynced;
  }

  get isIdle(): boolean {
    return !this.isRunning && !this.#isInTransaction && this.heldBytes === 0;
  }

  /** Whether reported writes may have been committed, although the client has not been told. */
  get isHolding(): boolean {
    return this.isWaiting || (needsPeers(this.#need) && this.isRunning);
  }

  /** Whether the port can send a frame of its own now. */
  get isBetweenFrames(): boolean {
    return this.#isBetweenFrames;
  }

  fromClient(chunk: Buffer): void {
    this.#client.scan(chunk);
  }

  fromServer(chunk: Buffer): void {
    this.#server.scan(chunk);
    this.#send();
  }

  release(hold: Hold): void {
    this.#holds.delete(hold);
    this.#send();
  }

  #noteRequest(type: string): void {
    switch (type) {
      case 'Q': // Query
      case 'F': // FunctionCall
        // After an error in the extended protocol, the server skips these until the next Sync.
        if (!this.#hasUnsynced) this.#due += 1;
        this.#syncsSinceStatement = 0;
        return;
      case 'S': // Sync
        this.#due += 1;
        this.#syncsSinceStatement += 1;
        this.#hasUnsynced = false;
        return;
      case 'c': // CopyDone
      case 'f': // CopyFail
        // During a copy, the server ignores each Sync. libpq sends one before it knows that the statement is a copy.
        this.#due = Math.max(0, this.#due - this.#syncsSinceStatement);
        this.#hasUnsynced ||= this.#syncsSinceStatement > 0;
        this.#syncsSinceStatement = 0;
        return;
      case 'P': // Parse
      case 'E': // Execute
        this.#syncsSinceStatement = 0;
        this.#hasUnsynced = true;
    }
  }

  #noteAnswer({ type, head, end }: Frame): 'drop' | void {
    switch (type) {
      case 'D': // DataRow
      case 'd': // CopyData
      case 'V': // FunctionCallResponse
        this.#tailHasResults = true;
        return;
      case 'C': // CommandComplete
        return this.#noteTag(head.toString('latin1', 0, head.length - 1), end);
      case 'Z': // ReadyForQuery
        if (this.#due === 0) this.#hasUnsynced = false;
        else this.#due -= 1;
        this.#isInTransaction = head.toString('latin1') !== 'I';
        return this.#isInTransaction ? this.#endTail(nothing, end) : this.#endTransaction(end);
      case 'N': // NoticeResponse
        if (isCondition(fieldOf(head, 'C'), 'write_reported')) {
          const reported = fieldOf(head, 'M');
          this.#need = stronger(this.#need, needIn(reported));
          this.#hasShards ||= reported === 'shards';
          return 'drop';
        }
        // A long function may report its progress.
        if (!this.#tailHasResults) this.#endTail(nothing, end);
        return;
      case 'E': // ErrorResponse
        return this.#noteError(fieldOf(head, 'C'), end);
      case 'G': // CopyInResponse: the server waits for the client.
        return this.#endTail(nothing, end);
      case 'K': // BackendKeyData
        this.cancelKey = Buffer.from(head);
    }
  }

  #noteTag(tag: string, end: number): void {
    this.#tailHasResults = true;
    if (tag === 'COMMIT PREPARED') {
      this.#need = stronger(this.#need, this.#options.need);
      this.#hasShards = true;
    }
    if (tag.startsWith('COMMIT')) this.#endTransaction(end);
    // These statements may have committed, and no ReadyForQuery will follow until the client has seen their tag.
    else if ((tag === 'CALL' || tag === 'DO') && this.#due === 0 && !this.#isInTransaction)
      this.#endTail(this.#need, end);
  }

  #noteError(sqlstate: string | undefined, end: number): void {
    if (isCondition(sqlstate, 'any_integrity_constraint_violation'))
      this.#endTail(stronger(this.#need, this.#options.need), end);
    else if (isCondition(sqlstate, 'admin_shutdown')) this.#options.onRefused();
  }

  /** A rollback waits too: a procedure may have committed before it, and a write may have found its work done. */
  #endTransaction(end: number): void {
    this.#endTail(this.#need, end);
    this.#need = nothing;
    this.#hasShards = false;
  }

  /** Lets the bytes up to `end` pass when the need is met. */
  #endTail(need: Need, end: number): void {
    if (needsPeers(need)) {
      const hold = { need, from: this.#tail, hasShards: this.#hasShards };
      this.#holds.add(hold);
      this.#options.onHold(hold);
    }
    this.#tail = end;
    this.#tailHasResults = false;
  }

  #send(): void {
    const heldFrom = this.#holds.values().next().value?.from;
    const keptBytes = needsPeers(this.#need) && this.#due > 0 ? tailBytesMax : 0;
    const upTo = Math.min(this.#received, heldFrom ?? Math.max(this.#tail, this.#received - keptBytes));
    if (upTo <= this.#sent) return;
    this.#isBetweenFrames =
      upTo === this.#received ? this.#server.isBetweenFrames : upTo === (heldFrom ?? this.#tail);
    this.#options.toClient(this.#take(upTo - this.#sent));
  }

  #take(bytes: number): Buffer {
    this.#sent += bytes;
    let count = 0;
    let surplus = -bytes;
    while (surplus < 0) surplus += this.#unsent[count++]!.length;
    const taken = this.#unsent.splice(0, count);
    if (surplus > 0) this.#unsent.unshift(taken.at(-1)!.subarray(-surplus));
    return count === 1 && surplus === 0 ? taken[0]! : Buffer.concat(taken, bytes);
  }
}

/** Parses the message of pgquorum.report_write, such as `quorum 2 1`. Any other message needs nothing. */
function needIn(report = ''): Need {
  const [name, copies = 1, zones = 1] = report.split(' ');
  const level = levels.find((candidate) => candidate === name);
  return level === undefined ? nothing : { level, copies: Number(copies) || 1, zones: Number(zones) || 1 };
}

const stronger = (a: Need, b: Need): Need => ({
  level: strongest([a.level, b.level])!,
  copies: Math.max(a.copies ?? 1, b.copies ?? 1),
  zones: Math.max(a.zones ?? 1, b.zones ?? 1),
});

/**
 * Relays one session between its client and its server, after the login. answers.ts says what is held back.
 *
 * Invariant: a held answer is sent only after its wait has succeeded. If the session ends in any other way, the answer
 * is dropped, and the client is told that the outcome is unknown.
 */
import { setMaxListeners } from 'node:events';
import type { Socket } from 'node:net';
import { hasDemand, type Need } from '../../model/consistency.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { hasCode } from '../../platform/errors/error.ts';
import { beginRequest, endingSpan } from '../../platform/observability/tracing.ts';
import { monotonicMs, setTimer } from '../../platform/runtime.ts';
import { connectionProblem } from '../../postgres/connect.pg.ts';
import { Answers, tailBytesMax, type Hold } from './answers.ts';
import { reportFrame, SessionError } from './frames.ts';
import { problemsOf, type Route, type RouteEnd } from './routes.pg.ts';
import { hangUp } from './sockets.ts';

/**
 * How a session has ended. `closed`: by its client or its server. `ended`: by the port. `in_doubt`: in any way but by
 * the client, while a commit may have been unanswered. `failed`: by a bad frame.
 */
export type SessionOutcome = 'closed' | 'ended' | 'in_doubt' | 'failed';

export interface SessionOptions {
  readonly client: Socket;
  readonly server: Socket;
  readonly route: Route;
  readonly need: Need;
  readonly onWaited: (level: Consistency, tookMs: number) => void;
  readonly onRefused: () => void;
}

/** After an orderly end, a transaction may go on for `runningMs`, and a held answer may wait for `heldMs`. */
const grace = { runningMs: 500, heldMs: 3000 };
/** The server is not read while this much is held. */
const heldMax = { bytes: 2 * tailBytesMax, commits: 1000 };

export class Session {
  readonly route: Route;
  readonly #options: SessionOptions;
  readonly #answers: Answers;
  readonly #over = new AbortController();
  readonly #outcome = Promise.withResolvers<SessionOutcome>();
  readonly #timers = new DisposableStack();
  /** When each wait began, oldest first. */
  readonly #waits = new Map<Hold, number>();
  #warnedOf: Hold | undefined;
  #ending: { readonly why: string; isLate: boolean } | undefined;

  constructor(options: SessionOptions) {
    const { client, server, route, need, onRefused } = options;
    this.route = route;
    this.#options = options;
    setMaxListeners(0, this.#over.signal);
    this.#answers = new Answers({
      need,
      onRefused,
      toServer: (bytes) => void server.write(bytes),
      toClient: (bytes) => void client.write(bytes),
      onHold: (hold) => void this.#wait(hold),
    });
  }

  get cancelKey(): Buffer | undefined {
    return this.#answers.cancelKey;
  }

  /** Whether the server may be running a statement. It does not notice a closed connection while it does. */
  get isRunning(): boolean {
    return this.#answers.isRunning;
  }

  /** How long the oldest held answer has waited. */
  get heldMs(): number {
    const nowMs = monotonicMs();
    return nowMs - (this.#waits.values().next().value ?? nowMs);
  }

  run(): Promise<SessionOutcome> {
    const { client, server } = this.#options;
    client.on('data', (chunk: Buffer) => this.#step(() => this.#answers.fromClient(chunk)));
    server.on('data', (chunk: Buffer) => this.#step(() => this.#answers.fromServer(chunk)));
    for (const socket of [client, server]) {
      const closed = (): void => {
        if (socket === server && this.#answers.isHolding)
          this.#terminate(`node ${this.route.node.name} has closed it`);
        else this.#finish('closed');
      };
      socket
        .on('drain', () => this.#step())
        .on('end', closed)
        .on('close', closed);
      if (socket.destroyed) closed();
    }
    this.#step();
    return this.#outcome.promise;
  }

  end({ why, isOrderly }: RouteEnd): void {
    if (!isOrderly) return this.#terminate(why);
    if (this.#ending !== undefined || this.#over.signal.aborted) return;
    const ending = (this.#ending = { why, isLate: false as boolean });
    this.#timers.use(setTimer(() => this.#step(() => (ending.isLate = true)), grace.runningMs));
    this.#timers.use(setTimer(() => this.#terminate(why), grace.heldMs));
    this.#step();
  }

  /** Tells the client why its commit takes long, once for each commit. */
  warn(): void {
    const [hold] = this.#waits.keys();
    if (hold === undefined || hold === this.#warnedOf || !this.#answers.isBetweenFrames) return;
    this.#warnedOf = hold;
    this.#options.client.write(
      reportFrame('WARNING', {
        condition: 'not_on_replicas',
        message: `still waiting for ${this.route.waits.isForKafka ? 'the brokers of Kafka' : awaitedBy(hold.need)}`,
        detail: problemsOf(this.#waitsFor(hold)).join(' '),
        hint: 'This wait cannot be cancelled. If you close the connection, the outcome is unknown.',
      }),
    );
  }

  #waitsFor({ hasShards }: Hold) {
    const { waits, shardWaits } = this.route;
    return hasShards ? [waits, shardWaits] : [waits];
  }

  async #wait(hold: Hold): Promise<void> {
    const { level, ...demand } = hold.need;
    const beganMs = monotonicMs();
    this.#waits.set(hold, beganMs);
    try {
      const about = { 'pgquorum.origin': this.route.node.name, 'pgquorum.consistency': level };
      const span = beginRequest('SQL wait for replicas', about, {});
      await endingSpan(span, () =>
        Promise.all(this.#waitsFor(hold).map((waits) => waits.wait(level, this.#over.signal, demand))),
      );
    } catch (cause) {
      if (hasCode(cause, 'demand_impossible')) this.#terminate(cause.detail);
      else if (!this.#over.signal.aborted) this.route.fail(connectionProblem(cause));
      return;
    } finally {
      this.#waits.delete(hold);
    }
    this.#step(() => this.#answers.release(hold));
    this.#options.onWaited(level, monotonicMs() - beganMs);
  }

  /** Each event of the session runs in here. Afterwards the session ends, or decides which sides it reads. */
  #step(work?: () => unknown): void {
    if (this.#over.signal.aborted) return;
    try {
      work?.();
    } catch (cause) {
      if (cause instanceof SessionError) return this.#finish('failed', cause.farewell);
      this.#outcome.reject(cause);
      return this.#finish('failed');
    }
    const { client, server } = this.#options;
    const { isIdle, isWaiting, heldBytes } = this.#answers;
    const isLate = this.#ending?.isLate === true;
    if (this.#ending !== undefined && (isIdle || (isLate && !isWaiting)))
      return this.#terminate(this.#ending.why);
    readWhile(client, !server.writableNeedDrain && !isLate);
    readWhile(
      server,
      !client.writableNeedDrain && heldBytes < heldMax.bytes && this.#waits.size < heldMax.commits,
    );
  }

  #terminate(why: string): void {
    // The report of a running statement may still be on its way.
    const isInDoubt = this.#answers.isWaiting || this.#answers.isRunning;
    const farewell = reportFrame('FATAL', {
      condition: isInDoubt ? 'transaction_resolution_unknown' : 'admin_shutdown',
      message: `terminating connection because ${why}`,
      hint: isInDoubt
        ? 'Connect again, and check whether the last transaction was committed.'
        : 'Connect again.',
    });
    this.#finish(isInDoubt ? 'in_doubt' : 'ended', farewell);
  }

  #finish(outcome: SessionOutcome, farewell?: Buffer): void {
    if (this.#over.signal.aborted) return;
    const { client, server } = this.#options;
    this.#over.abort();
    this.#timers.dispose();
    hangUp(client, this.#answers.isBetweenFrames ? farewell : undefined);
    // A client may close right after its last statement. The server still gets that, but need not be read any more.
    if (outcome === 'closed' && server.writableLength > 0) hangUp(server);
    else server.destroy();
    this.#outcome.resolve(outcome);
  }
}

function awaitedBy(need: Need): string {
  if (need.level === 'all') return 'all nodes';
  const demand = `pgquorum.copies = ${need.copies} and pgquorum.zones = ${need.zones}`;
  if (need.level === 'one') return `enough nodes for ${demand}`;
  return `a majority of the nodes${hasDemand(need) ? `, with ${demand}` : ''}`;
}

function readWhile(socket: Socket, isWanted: boolean): void {
  if (isWanted === socket.readableFlowing) return;
  if (isWanted) socket.resume();
  else socket.pause();
}

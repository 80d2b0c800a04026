/**
 * Detects a node that answers while its commits hang, because its disk is stuck or a synchronous standby is gone.
 * Probes only read, so the node would count as up, and each write to its shards would wait there until it times out.
 * After one commit has taken long, this class sends a test commit. If the test commit takes long too, the node counts
 * as stalled, and the test is repeated until it is fast. The first commit alone proves nothing: it may have been sent
 * together with slow statements.
 */
import type pg from 'pg';
import { withConnection, type Server } from '../postgres/connect.pg.ts';
import { until } from '../platform/loops.ts';
import { clearTimer, setTimer } from '../platform/runtime.ts';
import { flushSql } from '../postgres/flush.pg.ts';
import { answerTimeoutMs } from '../postgres/timeouts.ts';

/** A commit is slow if the server takes longer than this. */
const quickMs = 750;
const tryEveryMs = 500;

export class StalledCommits {
  readonly #server: Server;
  readonly #end = new AbortController();
  #isStalled = false;
  #isTesting = false;

  constructor(server: Server) {
    this.#server = server;
  }

  get isStalled(): boolean {
    return this.#isStalled;
  }

  /** Call this when a commit is sent. Call the returned function when the commit is answered. */
  sent(): () => void {
    return this.#whenSlow(() => void this.#test());
  }

  #whenSlow(notice: () => void): () => void {
    const timer = setTimer(notice, answerTimeoutMs(this.#server, quickMs)).unref();
    return () => clearTimer(timer);
  }

  /**
   * Sends test commits until one is fast. Their connection has no timeout: if the client gave up, the commit would
   * still hang on the server and keep its session.
   */
  async #test(): Promise<void> {
    if (this.#isTesting) return;
    this.#isTesting = true;
    const { signal } = this.#end;
    const connection = { application: 'pgquorum gateway commits', signal };
    const isWell = async (): Promise<boolean> => {
      await withConnection(this.#server, connection, (client) => this.#untilQuick(client)).then(
        () => (this.#isStalled = false),
        () => undefined, // the breaker handles nodes that cannot be reached
      );
      return !this.#isStalled;
    };
    await until(isWell, { everyMs: tryEveryMs, stop: signal });
    this.#isTesting = false;
  }

  /**
   * Repeats the test commit until one is quick. The time to connect does not count. The end of a slow commit does not
   * prove that the problem is over.
   */
  async #untilQuick(client: pg.Client): Promise<void> {
    const commitsQuickly = async (): Promise<boolean> => {
      let isQuick = true;
      const answered = this.#whenSlow(() => {
        isQuick = false;
        this.#isStalled = true;
      });
      await client.query(flushSql).finally(answered);
      return isQuick;
    };
    await until(commitsQuickly, { everyMs: tryEveryMs, signal: this.#end.signal });
  }

  close(): void {
    this.#end.abort();
  }
}

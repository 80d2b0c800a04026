/**
 * Whether this process can still log in to the nodes. Open connections outlive a change of the password or of a
 * certificate, so only a new connection shows that.
 *
 * Logins are tried only when somebody asks for health or readiness, because traffic to far nodes costs money.
 */
import type { Node } from '../nodes/index.pg.ts';
import { monotonicMs, setTimer } from '../platform/runtime.ts';
import { isDatabaseError, isLoginFailure } from '../postgres/classify.ts';
import { connectionProblem, withConnection } from '../postgres/connect.pg.ts';
import { lastLoginTo } from '../postgres/passwords.ts';
import { certificatesOfConnection } from './certificates.pg.ts';
import type { Certificate } from './problems/certificate-problems.ts';

/** A failed login is tried again sooner, so that the process is ready soon after a repair. */
const failedAgainMs = 1000;
/** A slower login counts at the next question. */
const patienceMs = 250;
const connection = { application: 'pgquorum health login', plain: true, patience: 'brief' } as const;

interface Trial {
  /** Infinite while the login is being tried. */
  dueAtMs: number;
  failure: { readonly problem: string; readonly atMs: number } | null;
  certificates?: readonly Certificate[];
}

export class Logins {
  readonly #everyMs: number;
  readonly #trials = new WeakMap<Node, Trial>();
  readonly #startedAtMs = monotonicMs();

  constructor(everyMs: number) {
    this.#everyMs = everyMs;
  }

  /** Node -> why the login has failed. */
  async failures(nodes: readonly Node[]): Promise<ReadonlyMap<string, string>> {
    const watched = nodes.filter(({ isDormant }) => !isDormant);
    const due = watched.filter((node) => monotonicMs() >= this.#trialOf(node).dueAtMs);
    if (due.length > 0) {
      const late = Promise.withResolvers<void>();
      using _timer = setTimer(late.resolve, patienceMs);
      await Promise.race([Promise.all(due.map((node) => this.#try(node))), late.promise]);
    }
    return new Map(
      watched.flatMap((node) => {
        const problem = this.#problemOf(node);
        return problem === null ? [] : [[node.name, problem] as const];
      }),
    );
  }

  /** Other work may have logged in, or have been refused, since the last trial. */
  #problemOf(node: Node): string | null {
    const { failure } = this.#trialOf(node);
    const { atMs = -Infinity, refusal } = lastLoginTo(node.address.url) ?? {};
    if (failure !== null && failure.atMs >= atMs) return failure.problem;
    return refusal === undefined ? null : connectionProblem(refusal);
  }

  /** The certificates of the last login to each node. Before the first, those of an open connection. */
  async certificates(nodes: readonly Node[]): Promise<Certificate[]> {
    const read = async (node: Node): Promise<readonly Certificate[]> => {
      const trial = this.#trialOf(node);
      if (trial.certificates === undefined && node.statusPool.idleCount > 0) {
        const client = await node.statusPool.connect();
        try {
          trial.certificates ??= certificatesOfConnection(client, node.name);
        } finally {
          client.release();
        }
      }
      return trial.certificates ?? [];
    };
    const unlessLost = (cause: unknown): readonly Certificate[] => {
      // Other callers may have taken the idle connection. The probes report a node that gives no new one.
      if (!isDatabaseError(cause) && !/timeout/i.test(String(cause))) throw cause;
      return [];
    };
    return (await Promise.all(nodes.map((node) => read(node).catch(unlessLost)))).flat();
  }

  #trialOf(node: Node): Trial {
    if (!this.#trials.has(node))
      this.#trials.set(node, { dueAtMs: this.#startedAtMs + this.#everyMs, failure: null });
    return this.#trials.get(node)!;
  }

  async #try(node: Node): Promise<void> {
    const trial = this.#trialOf(node);
    trial.dueAtMs = Infinity;
    try {
      trial.certificates = await withConnection({ url: node.address.url }, connection, (client) =>
        Promise.resolve(certificatesOfConnection(client, node.name)),
      );
      trial.failure = null;
    } catch (error) {
      // The probes report a node that is down, or has no connection left.
      const { cause = error } = error as Error;
      if (isLoginFailure(cause)) trial.failure = { problem: connectionProblem(cause), atMs: monotonicMs() };
    }
    trial.dueAtMs = monotonicMs() + (trial.failure === null ? this.#everyMs : failedAgainMs);
  }
}

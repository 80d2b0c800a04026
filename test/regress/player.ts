/**
 * Plays a file through the SQL port and on a plain Postgres, and judges the answers and the nodes. It keeps its cluster
 * for the next file. If replication halts, the rest of the file is played on a new cluster and in a new plain database.
 */
import { rmSync } from 'node:fs';
import { classOf, classes, flawsOf, isOurs, type Answer, type Class } from './answers.ts';
import { Halt, Nodes, type Breach, type Excuses } from './nodes.ts';
import { PlainPostgres, stepSequencesSql } from './plain.ts';
import type { Step } from './steps.ts';

export interface Fault {
  readonly kind: Breach['kind'] | 'internal error' | ReturnType<typeof flawsOf>[number];
  /** The statement at which the fault was noticed. Its cause may be an earlier one. */
  readonly line: number;
  readonly statement: string;
  readonly why: string;
}

export interface Difference {
  readonly class: Class;
  readonly line: number;
  readonly statement: string;
  readonly port: Answer | undefined;
  readonly plain: Answer;
}

export interface Outcome {
  readonly counts: Partial<Record<Class, number>>;
  readonly faults: Fault[];
  readonly differences: Difference[];
  /** The milliseconds that statements have taken through the port, and their number, by their first words. */
  readonly times: Record<string, [ms: number, count: number]>;
}

/** Files clean up after themselves, so the nodes are also compared before these statements. */
const destroys = ({ text }: Step): boolean => /^(drop|truncate)\b/i.test(text);
const end: Step = { line: 0, kind: 'setup', text: 'the end of the file' };
const keptCharacters = 2000;

/** How the statements wait. The defaults are what an application gets, and the other choices are faster. */
export interface Pace {
  readonly consistency: string;
  /** Whether the other nodes stay closed all the time, as under `pgquorum migrate`. */
  readonly permit?: boolean | undefined;
}

export class Player implements AsyncDisposable {
  readonly #pace: Pace;
  #plain: PlainPostgres | undefined;
  #nodes: Nodes | undefined;

  constructor(pace: Pace = { consistency: 'quorum' }) {
    this.#pace = pace;
  }

  /** The cluster on which the next file begins. */
  async nodes(): Promise<Nodes> {
    if (this.#nodes !== undefined) return this.#nodes;
    this.#nodes = await Nodes.start();
    if (this.#pace.permit === true) await this.#nodes.holdPermit();
    return this.#nodes;
  }

  /** `onBreach` is called at once, because a file can take minutes. */
  async play(file: readonly Step[], onBreach?: (fault: Fault) => void): Promise<Outcome> {
    const plain = (this.#plain ??= await PlainPostgres.start());
    const outcome: Outcome = { counts: {}, faults: [], differences: [], times: {} };
    const setup = file.filter(({ kind }) => kind === 'setup');
    let rest = file.filter(({ kind }) => kind !== 'setup');
    while (rest.length > 0) {
      const expected = await plain.play([...setup, ...rest]);
      const steps = [...setup, ...rest].slice(0, expected.length);
      const nodes = await this.nodes();
      const stepping = stepSequencesSql(nodes.sequences);
      const answers = await this.#throughPort(nodes, steps, outcome, (fault) => {
        outcome.faults.push(fault);
        onBreach?.(fault);
      });
      await judge({ steps: steps.slice(0, answers.length), answers, expected, plain, stepping }, outcome);
      if (answers.length <= setup.length)
        throw new Error(`the setup has halted: ${outcome.faults.at(-1)?.why}`);
      rest = steps.slice(answers.length);
    }
    return outcome;
  }

  /** Returns the answers up to a halt. A statement that has not ended has none. */
  async #throughPort(
    nodes: Nodes,
    steps: readonly Step[],
    outcome: Outcome,
    report: (fault: Fault) => void,
  ): Promise<(Answer | undefined)[]> {
    const answers: (Answer | undefined)[] = [];
    const excuses: Excuses = { warnings: [], explained: [] };
    let current = end;
    const note = ({ kind, why }: Breach) =>
      report({ kind, line: current.line, statement: current.text, why });
    try {
      await using session = new AsyncDisposableStack();
      const psql = session.use(await nodes.psql(this.#pace.consistency));
      let comparedAt = 0;
      for (const [at, step] of steps.entries()) {
        current = step;
        if (destroys(step) && at > comparedAt && !(await nodes.isInTransaction())) {
          // One comparison serves a whole row of drops.
          const next = steps.findIndex((later, place) => place > at && !destroys(later));
          const recent = steps.slice(comparedAt, next < 0 ? undefined : next);
          const text = recent.map((one) => one.text.toLowerCase()).join('\n');
          (await nodes.compare(excuses, (name) => text.includes(name.toLowerCase()))).forEach(note);
          comparedAt += recent.length;
        }
        answers.push(undefined);
        const beganMs = performance.now();
        const answer = (answers[at] = await nodes.watching(psql.play(step)));
        addTime(outcome, step, performance.now() - beganMs);
        excuses.warnings.push(...answer.notices.filter(isOurs).map(({ text }) => text));
        if (/\bexplain\b[^]*\b(create|select\b[^]*\binto)\b/i.test(step.text))
          excuses.explained.push(step.text);
      }
      current = end;
      await psql.play({ ...end, text: 'rollback; discard temp;' });
      (await nodes.compare(excuses, () => true)).forEach(note);
      await session.disposeAsync();
      if (!(await nodes.startOver())) await this.#endCluster();
    } catch (cause) {
      if (!(cause instanceof Halt)) throw cause;
      note({ ...cause.breach, why: await withSchemaChange(nodes, cause.message) });
      await this.#endCluster();
    }
    return answers;
  }

  async #endCluster(): Promise<void> {
    const nodes = this.#nodes;
    this.#nodes = undefined;
    await nodes?.[Symbol.asyncDispose]();
    if (nodes !== undefined) rmSync(nodes.cluster.folder, { recursive: true, force: true });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await using _plain = this.#plain;
    await this.#nodes?.[Symbol.asyncDispose]();
  }
}

function addTime({ times }: Outcome, { text }: Step, ms: number): void {
  const words = /^((create|alter|drop)\s+)?\w*/i.exec(text)![0].toLowerCase().replace(/\s+/, ' ');
  const [sum, count] = times[words] ?? [0, 0];
  times[words] = [Math.round(sum + ms), count + 1];
}

/** Adds the statement of the schema change that a problem names. */
async function withSchemaChange(nodes: Nodes, why: string): Promise<string> {
  const number = /schema change (\d+)/.exec(why)?.[1] ?? null;
  const sql = 'select query from pgquorum.schema_change where number = $1';
  const changes = await nodes.onWriter<{ query: string }>(sql, [number]);
  return [why, ...changes.map(({ query }) => query)].join('\n');
}

interface Played {
  readonly steps: readonly Step[];
  readonly answers: readonly (Answer | undefined)[];
  readonly expected: readonly Answer[];
  readonly plain: PlainPostgres;
  /** SQL that gives the sequences of the plain Postgres the step of the writer. */
  readonly stepping: string;
}

/** The plain Postgres plays the file again only if a difference needs an explanation. */
async function judge({ steps, answers, expected, plain, stepping }: Played, outcome: Outcome): Promise<void> {
  const refusingSteps = steps.map((step, at): Step => {
    const error = answers[at]?.error;
    if (error === undefined || !isOurs(error)) return step;
    return {
      line: step.line,
      kind: step.kind,
      text: /^(commit|end)\b/i.test(step.text) ? 'abort;' : 'select 1 / 0;',
    };
  });
  let refused: Answer[] | undefined;
  let stepped: Answer[] | undefined;
  for (const [at, step] of steps.entries()) {
    if (step.kind !== 'statement') continue;
    const port = answers[at];
    const found =
      port === undefined
        ? 'unanswered'
        : await classOf(step, {
            port,
            plain: expected[at]!,
            refusing: async () => (refused ??= await plain.play(refusingSteps))[at]!,
            stepping: async () => (stepped ??= await plain.play(refusingSteps, stepping))[at]!,
          });
    outcome.counts[found] = (outcome.counts[found] ?? 0) + 1;
    const place = { line: step.line, statement: step.text };
    if (found === 'refused' || found === 'internal error')
      for (const kind of found === 'refused' ? flawsOf(port!.error!) : [found])
        outcome.faults.push({ kind, ...place, why: `${port!.error!.code}: ${port!.error!.text}` });
    if (classes[found].counts === 'unequal' || (classes[found].counts === 'not' && !port?.error))
      outcome.differences.push({
        class: found,
        ...place,
        port: port && short(port),
        plain: short(expected[at]!),
      });
  }
}

const short = (answer: Answer): Answer => ({ ...answer, rows: answer.rows.slice(0, keptCharacters) });

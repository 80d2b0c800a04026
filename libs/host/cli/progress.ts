/** Shows progress on standard error: a bar on a terminal, otherwise a plain line now and then. */
import { TimeLeft } from '#core/platform/time-left.ts';
import { clearTimer, monotonicMs, setTimer, type Timer } from '#core/platform/runtime.ts';
import type { JobProgress } from '../../client/index.ts';
import { colored, widthOfStream } from './terminal.ts';
import { dim, green, jsonLine, oneLine, progressText, shortened } from './text.ts';

const barWidth = 20;
const barEveryMs = 100;
const lineEveryMs = 10_000;
const patienceMs = 2000;
const erase = '\r\u001B[K';

let isBarShown = false;
/** The waits that this command has reported. */
const said = new Set<string>();

/** Call this before anything else is printed. The next update draws the bar again. */
export function eraseBar(): void {
  if (isBarShown) process.stderr.write(erase);
  isBarShown = false;
}

export class Progress implements Disposable {
  readonly #label: string;
  readonly #isJson: boolean;
  readonly #hasBar: boolean;
  readonly #timeLeft = new TimeLeft();
  #nextAtMs: number;

  constructor(label: string, isJson: boolean) {
    this.#label = label;
    this.#isJson = isJson;
    this.#hasBar = process.stderr.isTTY && !isJson;
    this.#nextAtMs = monotonicMs() + (this.#hasBar ? 0 : lineEveryMs);
  }

  /**
   * May be called often. Estimates the rate and the time left if `reported` lacks them. If `state` is set, it is shown
   * instead of the numbers.
   */
  update(reported: JobProgress, state?: string): void {
    const nowMs = monotonicMs();
    const secondsLeft = this.#timeLeft.seconds(reported.done, reported.total ?? 0, nowMs) ?? undefined;
    if (nowMs < this.#nextAtMs) return;
    this.#nextAtMs = nowMs + (this.#hasBar ? barEveryMs : lineEveryMs);
    const progress = {
      ...reported,
      perSecond: reported.perSecond ?? this.#timeLeft.perSecond ?? undefined,
      secondsLeft: reported.secondsLeft ?? (reported.total === null ? undefined : secondsLeft),
    };
    const { stderr } = process;
    const text = oneLine(state ?? progressText(progress));
    if (this.#isJson) stderr.write(jsonLine({ progress }));
    else if (!this.#hasBar) stderr.write(`${oneLine(this.#label)}: ${text}\n`);
    else {
      const line = `${oneLine(this.#label)} ${barText(progress)} ${text}`;
      stderr.write(`${erase}${colored(stderr, shortened(line, widthOfStream(stderr) - 1))}`);
      isBarShown = true;
    }
  }

  [Symbol.dispose](): void {
    eraseBar();
  }
}

/** Says what a command waits for, once it has waited for two seconds. Says each thing once. */
export class Wait implements Disposable {
  readonly #say: (what: string) => void;
  #what = '';
  #timer: Timer | undefined;

  constructor(say: (what: string) => void) {
    this.#say = say;
  }

  /** May be called often. A new text does not restart the two seconds, so that many short waits are reported too. */
  begin(what: string): this {
    this.#what = what;
    this.#timer ??= setTimer(() => {
      this.#timer = undefined;
      // A bar already shows that the command goes on.
      if (isBarShown || said.has(this.#what)) return;
      said.add(this.#what);
      this.#say(this.#what);
    }, patienceMs);
    return this;
  }

  end(): void {
    clearTimer(this.#timer);
    this.#timer = undefined;
  }

  [Symbol.dispose](): void {
    this.end();
  }
}

function barText({ done, total }: JobProgress): string {
  const filled = total === null ? 0 : Math.min(barWidth, Math.floor((barWidth * done) / Math.max(1, total)));
  return `${green('█'.repeat(filled))}${dim('░'.repeat(barWidth - filled))}`;
}

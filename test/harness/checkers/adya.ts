/** Finds the anomalies of a transaction history with adya, a third-party checker that is similar to Jepsen's Elle. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { run } from '#local-cluster/process.ts';
import { skipped } from '#testing/variables.ts';

export type Step = readonly ['append', number, number] | readonly ['r', number, readonly number[] | null];

export interface HistoryEvent {
  readonly process: number;
  /** `info`: the outcome is unknown. */
  readonly type: 'invoke' | 'ok' | 'fail' | 'info';
  readonly value: readonly Step[];
}

export interface Verdict {
  readonly valid: boolean | 'unknown';
  /** How often each anomaly was found. */
  readonly anomalies: Readonly<Record<string, number>>;
  readonly example?: string;
}

export type Model = 'strict-serializable' | 'serializable' | 'read-committed';

export const available = !skipped.has('adya');

export async function check(history: readonly HistoryEvent[], model: Model): Promise<Verdict> {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-adya-'));
  try {
    const file = join(folder, 'history.jsonl');
    writeFileSync(file, history.map((event, index) => JSON.stringify({ index, ...event })).join('\n'));
    const options = ['--json', '--consistency-models', model, '--cycle-search-timeout', '120000'];
    const { stdout, stderr } = await run('adya', ['check', ...options, file]);
    if (stdout === '') throw new Error(`adya has failed: ${stderr}`);
    const report = JSON.parse(stdout) as {
      valid: Verdict['valid'];
      anomalies: Record<string, { explanation: string }[]>;
    };
    const found = Object.entries(report.anomalies);
    return {
      valid: report.valid,
      anomalies: Object.fromEntries(found.map(([kind, { length }]) => [kind, length])),
      ...(found.length > 0 && { example: found[0]![1][0]!.explanation }),
    };
  } finally {
    rmSync(folder, { recursive: true });
  }
}

/**
 * Measures how well questions are answered from a folder of documents (setup/manual.ts), with all defaults. The cluster
 * is started with `--local-model`, and `pgquorum import` reads the folder. Each question is searched by its vector, by
 * its words, by both, and reranked. The figure is the mean reciprocal rank: 1 if the right passage is first, 1/2 if it
 * is second, and 0 if it is not among ten matches.
 *
 * It needs `apt-get` of Debian 12, or BENCH_MANUAL.
 *
 *     npx node dist/bench/answers.bench.js
 */
import { mkdtempDisposableSync, readdirSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { PgquorumClient, type SearchRequest } from '../libs/client/index.ts';
import { finish, median, say, show, timed, title, whole, type Figure } from './setup/figures.ts';
import { fetchManual, isAnswer, questions } from './setup/manual.ts';
import { StartedCluster } from './setup/npm-start.ts';

const collection = 'manual';
/** On a slow machine, the local reranker may need longer than the default. */
const patient = { timeoutMs: 120_000 };

interface Outcome {
  /** For each question. */
  readonly reciprocals: readonly number[];
  readonly medianMs: number;
}

const mean = (values: readonly number[]): number =>
  values.reduce((sum, value) => sum + value) / values.length;

async function importFolder(url: string, folder: string): Promise<void> {
  const args = [join(projectRoot, 'dist/apps/cli/src/main.js'), 'import', collection, folder, '--create'];
  const { code } = await run(process.execPath, [...args, `--url=${url}`], { showOutput: true });
  if (code !== 0) throw new Error(`the import ended with ${code}`);
}

/** Fails if the import has lost an answer, or cut it in two. Returns the number of passages. */
async function checkPassages(client: PgquorumClient): Promise<number> {
  const passages: unknown[] = [];
  for await (const { metadata } of client.vectors.export(collection)) passages.push(metadata);
  const lost = questions.filter((question) => !passages.some((passage) => isAnswer(question, passage)));
  if (lost.length > 0)
    throw new Error(
      `no passage answers:\n${lost.map(({ file, question }) => `${file}: ${question}`).join('\n')}`,
    );
  return passages.length;
}

type Ranking = Pick<SearchRequest, 'textWeight' | 'rerank'>;

async function ask(client: PgquorumClient, ranking: Ranking): Promise<Outcome> {
  const reciprocals: number[] = [];
  const times: number[] = [];
  for (const question of questions) {
    const began = performance.now();
    const { matches } = await client.vectors.search(
      collection,
      { ...ranking, text: question.question },
      patient,
    );
    times.push(performance.now() - began);
    const rank = 1 + matches.findIndex(({ metadata }) => isAnswer(question, metadata));
    reciprocals.push(rank === 0 ? 0 : 1 / rank);
  }
  return { reciprocals, medianMs: median(times) };
}

function report(name: string, { reciprocals, medianMs }: Outcome, compared: Partial<Figure> = {}): void {
  const share = (least: number): string =>
    `${whole(100 * mean(reciprocals.map((value) => Number(value >= least))))} %`;
  const ofHalf = (half: number): string => mean(reciprocals.filter((_, at) => at % 2 === half)).toFixed(3);
  show({ name, value: mean(reciprocals).toFixed(3), ...compared });
  show({ name: `${name}: even questions, odd ones`, value: `${ofHalf(0)}, ${ofHalf(1)}` });
  show({ name: `${name}: first, among ten`, value: `${share(1)}, ${share(1 / 10)}` });
  show({ name: `${name}: a search, median`, value: `${whole(medianMs)} ms` });
}

using work = mkdtempDisposableSync(join(tmpdir(), 'pgquorum-answers-'));
const folder = await fetchManual(work.path);
await using cluster = await StartedCluster.start(3, ['--local-model']);
const client = new PgquorumClient({ url: cluster.addresses.http, deadlineMs: 120_000 });
const importMs = await timed(() => importFolder(cluster.addresses.http, folder));
const passages = await checkPassages(client);

title(
  `mean reciprocal rank at 10: ${questions.length} questions, ` +
    `${whole(passages)} passages of ${readdirSync(folder).length} pages`,
);
say(`  the import took ${whole(importMs / 1000)} s`);
const vectors = await ask(client, { textWeight: 0 });
report('vectors', vectors);
const words = await ask(client, { textWeight: 1 });
report('words', words);
const both = await ask(client, {});
report('both', both, {
  ratio: mean(both.reciprocals) / Math.max(mean(vectors.reciprocals), mean(words.reciprocals)),
  against: 'the better side',
  limit: { atLeast: 1 },
});
const reranked = await ask(client, { rerank: {} });
report('reranked', reranked, {
  ratio: mean(reranked.reciprocals) / mean(both.reciprocals),
  against: 'both',
  limit: { atLeast: 1.1 },
});
finish();

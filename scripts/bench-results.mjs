/** Reads the figures that the benchmarks have recorded in bench/results. */
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from './prepare.mjs';

const read = (path) => JSON.parse(readFileSync(join(projectRoot, path), 'utf8'));

export const hasResult = (bench) => existsSync(join(projectRoot, `bench/results/${bench}.json`));

/** Throws if the figures were measured with another version of pgquorum. */
function resultOf(bench) {
  const result = read(`bench/results/${bench}.json`);
  if (result.version !== read('package.json').version)
    throw new Error(`bench/results/${bench}.json is of version ${result.version}: run the benchmark again`);
  return result;
}

/** Whether a benchmark may show this figure. Names are put together from parts, which may be in bench/setup. */
function mayShow(bench, name) {
  const setup = readdirSync(join(projectRoot, 'bench/setup')).map((file) => `setup/${file}`);
  const source = [`${bench.split('.')[0]}.bench.ts`, ...setup]
    .map((file) => readFileSync(join(projectRoot, 'bench', file), 'utf8'))
    .join();
  return name.split(/[:,] |\d[\d.]*/).every((part) => source.includes(part));
}

/**
 * Returns the first figure with this name whose title contains `title`. Returns undefined if the benchmark has no
 * result, or if its source names the figure and that part has not run. Throws for any other name or title.
 */
export function figureOf({ bench, name, title = '' }) {
  if (!hasResult(bench)) return undefined;
  const named = resultOf(bench).figures.filter((candidate) => candidate.name === name);
  if (named.length === 0 && mayShow(bench, name)) return undefined;
  const figure = named.find((candidate) => candidate.title.includes(title));
  if (figure === undefined)
    throw new Error(
      `bench/results/${bench}.json has no figure "${name}"${title && ` under the title "${title}"`}: ` +
        'correct the name, or run the whole benchmark again',
    );
  return figure;
}

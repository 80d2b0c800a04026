/** Reads the figures that the benchmarks have recorded in bench/results. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from './prepare.mjs';

const read = (path) => JSON.parse(readFileSync(join(projectRoot, path), 'utf8'));

/** Throws if the figures were measured with another version of pgquorum. */
export function resultOf(bench) {
  const result = read(`bench/results/${bench}.json`);
  if (result.version !== read('package.json').version)
    throw new Error(`bench/results/${bench}.json is of version ${result.version}: run the benchmark again`);
  return result;
}

/** Returns the first figure with this name whose title contains `title`. */
export function figureOf({ bench, name, title = '' }) {
  const figure = resultOf(bench).figures.find(
    (candidate) => candidate.name === name && candidate.title.includes(title),
  );
  if (figure === undefined) throw new Error(`bench/results/${bench}.json has no figure "${name}"`);
  return figure;
}

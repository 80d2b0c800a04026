#!/usr/bin/env node
/** Prints the table of bench/README.md from the figures in bench/results. `npm run generate` writes it there. */
import { readdirSync } from 'node:fs';
import { join } from 'node:path';
import { figureOf, hasResult } from './bench-results.mjs';
import { projectRoot } from './prepare.mjs';

/**
 * The main figures of each result: what it is, its name in the result, and how to say its ratio. The last item, if any,
 * is a part of the figure's title.
 */
const results = {
  'beside-weaviate': [
    ['16 clients write', 'single upserts, 16 clients', "Weaviate's rate"],
    ['loading in batches', 'loading in batches of 200, 2 clients', "Weaviate's rate"],
    ['processor until indexed', 'processor time until all is indexed', "Weaviate's time"],
    ['searches by default', 'searches by default', "Weaviate's rate"],
    ['at recall 0.99 or more', 'no filter', "Weaviate's rate"],
    ['a new filter, 50 % pass', 'new filter, 50 % pass', "Weaviate's rate"],
    ['10 % pass', 'new filter, 10 % pass', "Weaviate's rate"],
    ['1 % pass', 'new filter, 1 % pass', "Weaviate's rate"],
    ['a new filter, 50 % pass', 'new filter, 50 % pass: against no filter', 'our rate without one'],
    ['10 % pass', 'new filter, 10 % pass: against no filter', 'our rate without one'],
    ['1 % pass', 'new filter, 1 % pass: against no filter', 'our rate without one'],
    ['one write at a time', 'one upsert, one client, median', "Weaviate's time"],
  ],
  'table-topics': [
    ['the first snapshot', 'the first snapshot', "Debezium's rate"],
    ['a comparison', 'a comparison that finds nothing', 'a million in five minutes'],
    ['memory of the publisher', 'highest memory of the publisher', 'that for a quarter'],
    ['from a commit to a consumer', 'from a commit to a consumer, 500 rows/s', '50 ms'],
  ],
  'gateway-levels': [
    ['16 clients write at `quorum`', 'quorum, 16 clients', 'the rate at `one`'],
    ['the same at `all`', 'all, 16 clients', 'the rate at `one`'],
  ],
  'scale-out': [
    ['processor ms for a write, 6 nodes', 'processor for a single upsert, ms', 'that with 3', '6 nodes'],
    ['for a row of a batch, 6 nodes', 'processor for a row in a batch, ms', 'that with 3', '6 nodes'],
  ],
  'vector-index': [
    ['a search at recall 0.98', 'no filter, at 0.98: async', 'the time of `hnsw`'],
    ['a new filter, 10 % pass', 'new filter, 10 % pass, at 0.98: async', 'the time of `hnsw`'],
    ['1 % pass', 'new filter, 1 % pass, at 0.98: async', 'the time of `hnsw`'],
    ['a repeated filter on an array', 'repeated filter on an array, all cells', 'that without one'],
    ['a new one', 'new filter on an array, all cells', 'that without one'],
    ['a search during a load', 'a search during the load', 'an idle one'],
    ['`pgquorum.search`', 'no filter: pgquorum.search', 'the time of `order by`'],
    ['50 % pass a filter', 'new filter, 50 % pass: pgquorum.search', 'the time of `order by`'],
    ['10 % pass', 'new filter, 10 % pass: pgquorum.search', 'the time of `order by`'],
    ['1 % pass', 'new filter, 1 % pass: pgquorum.search', 'the time of `order by`'],
    ['1 % pass, with an index', 'new filter, 1 % pass, indexed: pgquorum.search', 'the time of `order by`'],
    ['processor for inserts', 'inserts of 100 rows: async', 'that without an index'],
  ],
  million: [
    ['loading', 'loading the rest, until all is indexed'],
    ['a search at recall 0.98', 'no filter, at 0.98', 'that in a quarter', 'among all'],
    ['a new filter, 50 % pass', 'new filter, 50 % pass, all cells', 'that without one', 'among all'],
    ['10 % pass', 'new filter, 10 % pass, all cells', 'that without one', 'among all'],
    ['1 % pass', 'new filter, 1 % pass, all cells', 'that without one', 'among all'],
    ['memory of the gateway', 'highest resident memory of the gateway', '400 MiB', 'among all'],
    ['a new gateway has the codes', 'until it compares the codes'],
    ['a node joins', 'a join, until all is indexed'],
    ['a backup', 'a backup'],
    ['its restore', 'a restore, until all is indexed'],
  ],
  search: [
    ['20,000 rows, 10 % pass a filter', '10 %: async', 'the time of `hnsw`'],
    ['the same with `hnsw`', '10 %', 'the time of SQL'],
  ],
  answers: [
    ['mean reciprocal rank, vectors', 'vectors'],
    ['words', 'words'],
    ['both, the default', 'both', 'the better of them'],
    ['reranked', 'reranked', 'the default'],
  ],
  'gateway-reads': [
    ['a search of three nodes, `hnsw`', 'search, p50', "a bare server's time"],
    ['a read by id', 'by id, p50', "a bare server's time"],
  ],
  quantization: [['an `hnsw` index with `halfvec`', 'size, halfvec', 'the full size', '384 dimensions']],
  'trigger-cost': [['single inserts by SQL, `hnsw`', 'inserting, collection', 'the plain rate', 'one row a']],
  'trigger-cost.no-index': [
    ['single inserts by SQL', 'inserting, collection', 'the plain rate', 'one row a'],
    ['updates, 500 rows at once', 'updating, collection', 'the plain rate', 'batches of 500'],
  ],
  'sql-waits': [['commits that wait, `hnsw`', '16 clients: pgquorum, with the call', 'the native rate']],
  'sql-port': [
    ['16 clients of pgbench', '16 clients: no waiting', 'the rate with standbys'],
    ['the same through the SQL port', '16 clients: the port', 'that without waiting'],
    ['its bound: the level `one`', '16 clients: bound, relayed at one', 'that without waiting'],
    ['one client, through the port', 'one client: the port', 'that without waiting'],
    ['reads through the port', '16 clients: reads through the port', 'the direct rate'],
    ['the same through PgBouncer', '16 clients: reads through PgBouncer', 'the direct rate'],
    ['one client reads through the port', 'one client: reads through the port', 'the direct rate'],
    ['a commit across regions', 'one client: a commit, 150 ms apart', 'a round trip'],
    ['the same with 16 clients', '16 clients: a commit, 150 ms apart', 'a round trip'],
  ],
  failover: [
    ['until the next commit: a move', 'a move', 'the failure timeout'],
    ['a killed server', 'a killed server', 'the failure timeout'],
    ['the same if it also leads', 'a killed leader', 'the failure timeout'],
    ['a silent region', 'a silent region', 'the failure timeout'],
    ['a move, 80 ms apart', 'a move, 80 ms apart', 'the failure timeout'],
    ['a killed server, 80 ms apart', 'a killed server, 80 ms apart', 'the failure timeout'],
  ],
  merging: [
    ['single updates of a counter', 'single, with its peer: counter', 'the plain rate'],
    ['the same, 500 rows at once', 'bulk, with its peer: counter', 'the plain rate'],
  ],
  'peer-drain': [
    ['a node catches up, `hnsw`', 'pgquorum through wal', 'the native rate'],
    ['the same through Kafka', 'pgquorum through kafka', 'the native rate'],
  ],
  'peer-drain.no-index': [
    ['a node catches up', 'pgquorum through wal', 'the native rate'],
    ['the same through Kafka', 'pgquorum through kafka', 'the native rate'],
  ],
  'large-transaction': [
    ['20,000 rows at once, `hnsw`', 'pgquorum through wal', 'the native rate'],
    ['memory of the replicator', 'highest resident memory of a replicator', 'an idle one'],
  ],
  'control-plane': [
    ['processor while idle', 'of one core', 'a polling client'],
    ['until there is a new leader', 'until the others follow a new leader'],
  ],
  'idle-cluster': [
    ['three idle nodes', 'processor time of all processes', 'a polling client'],
    ['the same with 60 tables', 'with 60 attached tables', 'that without'],
  ],
  'lone-changes': [['processor, fast path, `hnsw`', 'processor time of both', 'the slow path']],
  driver: [["the driver's public `Sync`", 'a Sync for each statement', 'our processor time']],
};

const missing = readdirSync(join(projectRoot, 'bench'))
  .flatMap((file) => /^(.*)\.bench\.ts$/.exec(file)?.[1] ?? [])
  .filter((bench) => !(bench in results));
if (missing.length > 0) throw new Error(`the table has no row for ${missing.join(', ')}`);

function thresholdText(threshold) {
  if (threshold === undefined) return '';
  return 'atLeast' in threshold ? `≥ ${threshold.atLeast}` : `≤ ${threshold.atMost}`;
}

function goalText(goal, ratio) {
  if (goal === undefined) return '';
  const isMet =
    typeof ratio === 'number' && ('atLeast' in goal ? ratio >= goal.atLeast : ratio <= goal.atMost);
  return `${isMet ? 'met' : '**missed**'}: ${thresholdText(goal)}`;
}

const line = (cells) => `| ${cells.join(' | ')} |`;
const head = ['benchmark', 'what', 'pgquorum', 'compared with its baseline', 'limit', 'goal'];
const lines = [line(head), line(head.map(() => '---'))];
for (const [bench, rows] of Object.entries(results))
  for (const [at, [what, name, baseline, title]] of rows.entries()) {
    const { value, ratio, limit, goal } = figureOf({ bench, name, title }) ?? { value: 'not measured' };
    const compared = typeof ratio !== 'number' ? '' : `${ratio.toFixed(2)} times ${baseline}`;
    // Further values follow a comma or a parenthesis. Percentiles have their unit only at the end.
    const first = value.replace(/^p50 ([\d.,]+), p99 .* ms$/, 'p50 $1 ms').split(/, | \(/)[0];
    lines.push(
      line([
        at === 0 ? `[${bench}]` : '',
        what,
        first,
        compared,
        thresholdText(limit),
        goalText(goal, ratio),
      ]),
    );
  }
const links = Object.keys(results).map(
  (bench) => `[${bench}]: ${hasResult(bench) ? `results/${bench}.json` : `${bench}.bench.ts`}`,
);
process.stdout.write(`${[...lines, '', ...links].join('\n')}\n`);

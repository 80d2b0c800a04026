/** `pgquorum bench`: runs a fixed number of requests against a temporary collection, and measures them. */
import { monotonicMs, random, randomId } from '#core/platform/runtime.ts';
import type { PgquorumClient } from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { CommandError } from '#host/cli/exit.ts';
import { consistency, integer, withDefault, type Given } from '#host/cli/options.ts';

const options = {
  rows: withDefault(integer('How many rows to write', 1, 10_000_000), '2000'),
  dimension: withDefault(integer('The length of the vectors', 1, 2000), '128'),
  batch: withDefault(integer('Rows in each request', 1, 5000), '100'),
  requests: withDefault(integer('How many single writes, reads and searches', 1, 1_000_000), '200'),
  concurrency: withDefault(integer('Requests at the same time', 1, 256), '4'),
  consistency,
};

interface Phase {
  readonly name: string;
  readonly requests: number;
  readonly rows: number;
  send(at: number): Promise<unknown>;
}

function phasesOf(client: PgquorumClient, name: string, args: Given<typeof options>): Phase[] {
  const { rows, batch, requests } = args;
  const vector = (): Float32Array => Float32Array.from({ length: args.dimension }, () => random() - 0.5);
  const write = async (first: number, count: number): Promise<void> => {
    const items = Array.from({ length: count }, (_, at) => ({ id: `r${first + at}`, embedding: vector() }));
    const { results } = await client.vectors.upsert(name, items, { consistency: args.consistency });
    const failed = results.find((result) => 'error' in result);
    if (failed !== undefined) throw new CommandError(failed.error.code, failed.error.detail);
  };
  const single = { requests, rows: requests };
  return [
    {
      name: 'write batches',
      requests: Math.ceil(rows / batch),
      rows,
      send: (at) => write(at * batch, Math.min(batch, rows - at * batch)),
    },
    { name: 'write one', ...single, send: (at) => write(rows + at, 1) },
    // A missing row is not an error: at consistency ONE, a read may reach a node before the row does. Such a read takes
    // as long as one that finds the row.
    { name: 'read one', ...single, send: (at) => client.vectors.getAll(name, [`r${at % rows}`]) },
    { name: 'search', ...single, send: () => client.vectors.search(name, { embedding: vector(), k: 10 }) },
  ];
}

async function measure(phase: Phase, concurrency: number, cli: Cli) {
  const { name, requests, rows } = phase;
  using bar = cli.progress(name);
  const timesMs: number[] = [];
  const startMs = monotonicMs();
  let next = 0;
  const work = async (): Promise<void> => {
    while (next < requests) {
      const sentMs = monotonicMs();
      await phase.send(next++);
      bar.update({ done: timesMs.push(monotonicMs() - sentMs), total: requests, unit: 'requests' });
    }
  };
  await Promise.all(Array.from({ length: concurrency }, work));
  const perSecond = Math.round((1000 * rows) / (monotonicMs() - startMs));
  timesMs.sort((a, b) => a - b);
  const at = (share: number): number => Math.round(10 * timesMs[Math.ceil(share * requests) - 1]!) / 10;
  return { name, requests, perSecond, p50Ms: at(0.5), p95Ms: at(0.95), p99Ms: at(0.99), maxMs: at(1) };
}

export const bench = command({
  use: 'bench',
  about: 'Measure writes, reads and searches, on a collection that it removes afterwards',
  details: 'The vectors are random, which is the hardest case for an index. The rate of batches counts rows.',
  options,
  examples: ['pgquorum bench', 'pgquorum bench --rows 100000 --dimension 768 --consistency all'],
  run: async (args, cli) => {
    const name = `bench_${randomId().slice(0, 8)}`;
    const stop = new AbortController();
    using _ = cli.onInterrupt(() =>
      stop.abort(new CommandError('interrupted', 'the benchmark was interrupted')),
    );
    const load = cli.connect({ signal: AbortSignal.any([cli.signal, stop.signal]) });
    // `client` is never aborted, so the command always knows whether it has created the collection, and can drop it.
    const client = cli.connect();
    cli.graceMs = 60_000;
    await client.collections.put(name, { dimension: args.dimension });
    const items = [];
    try {
      cli.note(`measuring with the collection ${name}`);
      for (const phase of phasesOf(load, name, args)) items.push(await measure(phase, args.concurrency, cli));
    } finally {
      stop.abort();
      await client.collections
        .drop(name)
        .catch(() => cli.warn(`${name} is left: pgquorum collections drop ${name}`));
    }
    cli.list(
      { items },
      {
        PHASE: (phase) => phase.name,
        REQUESTS: (phase) => phase.requests,
        'PER SECOND': (phase) => phase.perSecond,
        'P50 MS': (phase) => phase.p50Ms,
        'P95 MS': (phase) => phase.p95Ms,
        'P99 MS': (phase) => phase.p99Ms,
        'MAX MS': (phase) => phase.maxMs,
      },
      'none',
    );
  },
});

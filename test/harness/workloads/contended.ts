/**
 * Random writes of the same keys on all nodes, by SQL and over HTTP, in a collection with the default index and in an
 * attached table. Each acknowledged write must be accounted for. Keys that only one node writes must have no conflict.
 */
import { expect } from '@jest/globals';
import type { ConflictRules } from '../../../libs/client/index.ts';
import { Ledger } from '../checkers/ledger.ts';
import { readFinal } from '../checkers/states.ts';
import { RandomWriter, type WriterOptions } from './writer.ts';
import { surely, type Run, type Workload } from '../run.ts';

/** A vector of this size is stored out of line (TOAST), so the WAL omits it if an update does not change it. */
const dimension = 600;

/** Attaches a table of the schema `store`, and returns a function that waits until all nodes have its rows. */
export async function attach(
  run: Run,
  name: string,
  conflicts: ConflictRules = {},
): Promise<() => Promise<void>> {
  const api = run.cluster.client();
  const { job } = await surely(`${name} is attached`, () =>
    api.collections.attach(name, { table: `store.${name}`, conflicts }),
  );
  return async () => expect(await run.cluster.finished(job.id)).toMatchObject({ state: 'done' });
}

export const contended =
  ({ truncates }: { readonly truncates: boolean }): Workload =>
  async (run) => {
    const { cluster } = run;
    await run.create('docs', { dimension, index: undefined });
    for (const place of cluster.nodes.keys())
      await cluster.query(
        place,
        `create schema if not exists store; create table store.legacy (
        id text primary key, embedding vector(${dimension}), metadata jsonb, note text default 'from the application')`,
      );
    await cluster.query(
      0,
      `insert into store.legacy select 'key' || i, null, '{"w": "before"}' from generate_series(0, 99) i`,
    );
    const attached = await attach(run, 'legacy');

    const choice = run.choice.fork('contended');
    const numbers = new Map<string, number>();
    // Reads the node numbers. A joining node has its number some seconds before it accepts its first write.
    const readNumbers = async (): Promise<void> => {
      const sql = 'select name, number from pgquorum.member where not spare and not retired';
      for (const { name, number } of await cluster.query<{ name: string; number: number }>(0, sql))
        numbers.set(name, number);
    };
    await readNumbers();
    const ledgers = { docs: new Ledger(), legacy: new Ledger() };
    const writerOf = (
      collection: keyof typeof ledgers,
      places: readonly number[],
      more: Partial<WriterOptions>,
    ) => {
      const writer = new RandomWriter({
        collection,
        dimension,
        numbers,
        keys: 40,
        ledger: ledgers[collection],
        table: collection === 'legacy' ? 'store.legacy' : 'public.docs',
        servers: places.map((place) => cluster.nodes[place]!),
        random: () => choice.below(2 ** 30) / 2 ** 30,
        gateway: () => choice.of(cluster.gateways).url,
        // No deletes if tombstones are purged. The final check needs the tombstone to account for earlier writes.
        deletes: run.options.purges !== true,
        ...more,
      });
      cluster.use({ [Symbol.asyncDispose]: () => run[Symbol.asyncDispose]().then(() => writer.close()) });
      return async (): Promise<boolean> => {
        if (numbers.size < cluster.places.length) await readNumbers();
        const before = writer.counts.acknowledged;
        await writer.one();
        return writer.counts.acknowledged > before;
      };
    };
    const onOneNode = [...cluster.nodes.entries()].map(([place, { name }]) =>
      writerOf('legacy', [place], { gateway: null, prefix: `${name}-`, truncates: false, leaves: true }),
    );
    const isActive = async (place: number): Promise<boolean> =>
      run.initialNodes.includes(place) ||
      (await cluster.query(place, 'select from pgquorum.node where joining_since is null').catch(() => []))
        .length > 0; // the query fails if the node has left

    return {
      steps: {
        'contended writes': writerOf('docs', run.initialNodes, { truncates }),
        'contended writes of an attached table': writerOf('legacy', run.initialNodes, { truncates: false }),
        'writes of one node': async () => {
          const place = choice.chance(50) ? cluster.places.at(-1)! : choice.of(cluster.places);
          return (await isActive(place)) && onOneNode[place]!();
        },
      },
      pauseMs: 400,
      check: async () => {
        await attached();
        for (const node of cluster.members) {
          expect(ledgers.docs.audit(await readFinal(node, 'docs')).slice(0, 10)).toEqual([]);
          expect(ledgers.legacy.audit(await readFinal(node, 'legacy')).slice(0, 10)).toEqual([]);
        }
        const sql = `select key, kind, state from pgquorum.conflict where collection = 'legacy' and key ~ '^n[0-9]'`;
        expect((await cluster.everywhere(sql)).flat()).toEqual([]);
      },
    };
  };

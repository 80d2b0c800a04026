/**
 * The workload of a drawn configuration. Each write adds a field with its own name to a row. The row `patched` gets
 * only patches, so it must keep all fields and increments. The row `mixed` gets the writes of all drawn writers, so a
 * field may also be replaced, or end in a conflict record.
 *
 * Nodes in memory take two features from the last table: `counters`, as CRDT fields, and `factor`. Transactions
 * patch `patched` too.
 */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { covers } from '#core/model/clocks/clock.ts';
import { sameDot } from '#core/model/clocks/dot.ts';
import { valuesOf } from '#core/model/crdt/values.ts';
import { hasCode, hasRetryCode } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { randomId, sleep } from '#core/platform/runtime.ts';
import type { MemoryStore } from '#core/quorum/replica/memory-store.testing.ts';
import { patchedRow } from '#core/quorum/replica/memory.testing.ts';
import type { WriterName } from '../../harness/draw.ts';
import { metadataOf, patch, remove, request, upsert, type Send } from './client.ts';
import { itemOf, type History, type Workload } from './history.ts';

const stepsOfClient = 3;
const keys = ['patched', 'mixed'] as const;
type Key = (typeof keys)[number];

const fieldsOf = (row: string | null | undefined): string[] => Object.keys(JSON.parse(row ?? '{}') as object);

export class Fields implements Workload {
  readonly #history: History;
  readonly #collection: CollectionRow;
  readonly #acknowledged: Record<Key, string[]> = { patched: [], mixed: [] };
  /** The clients begin together, and often only when the gateways have noticed the first faults. */
  readonly #delayMs: number;
  #increments = 0;

  constructor(history: History) {
    const { features } = history.drawn!.tables.at(-1)!;
    this.#history = history;
    if (history.drawn!.writers.includes('transactions')) history.cluster.serveTransactions();
    this.#delayMs = history.prng.below(6000);
    this.#collection = history.cluster.create('fields', {
      ...(features.includes('factor') && { replicationFactor: history.cluster.stores.length > 3 ? 3 : 2 }),
      ...(features.includes('counters') && { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } }),
    });
  }

  prepare(): Promise<unknown> {
    return request(this.#history, this.#collection, 'both', upsert(keys, 'first'), 'all');
  }

  async client(): Promise<void> {
    const history = this.#history;
    const { writers } = history.drawn!;
    await sleep(this.#delayMs);
    for (let step = 0; step < stepsOfClient; step++) {
      await this.#writers[history.oneOf(writers)](history.newName());
      await sleep(history.prng.below(20));
    }
  }

  readonly #writers: Readonly<Record<WriterName, (name: string) => unknown>> = {
    sql: (name) => this.#updateOnNode(name),
    port: (name) => this.#updateOnNode(name),
    transactions: (name) => this.#patchInTransaction(name),
    upserts: (name) => this.#write('mixed', name, upsert(['mixed', name], name)),
    reinserts: async (name) => {
      await request(this.#history, this.#collection, 'mixed', remove('mixed'));
      await this.#write('mixed', name, upsert(['mixed'], name));
    },
    patches: (name) => {
      const key = this.#history.prng.chance(70) ? 'patched' : 'mixed';
      const adds = key === 'patched' && this.#collection.definition.conflicts.crdt !== undefined;
      if (adds) this.#increments += 1;
      const change = {
        metadata: metadataOf(name),
        ...(adds && { operations: '{"views": {"increment": 1}}' }),
      };
      return this.#write(key, name, patch(key, change));
    },
  };

  async #write(key: Key, name: string, send: Send): Promise<void> {
    const { ended } = await request(this.#history, this.#collection, key, send);
    if (ended < Infinity) this.#acknowledged[key].push(name);
  }

  async #patchInTransaction(name: string): Promise<void> {
    const history = this.#history;
    const operation = { op: 'patch', collection: 'fields', id: 'patched', metadata: { [name]: true } };
    try {
      const { coordinator } = history.oneOf(history.gateways);
      const lock = { op: 'get', collection: 'fields', ids: ['patched'], forUpdate: true };
      const operations = history.prng.chance(50) ? [lock, operation] : [operation];
      const { nodes } = await coordinator.run(operations, { principal: 'client', timeoutMs: 4000 });
      this.#acknowledged.patched.push(name);
      history.say(`transaction ${name} is acknowledged on ${nodes.join()}`);
    } catch (cause) {
      if (!hasRetryCode(cause) && !hasCode(cause, 'patch_contested')) throw cause;
      history.say(`transaction ${name}: ${String(cause)}`);
    }
  }

  #assignedTo(key: Key): MemoryStore[] {
    return this.#history.cluster.assignedTo({ collection: 'fields', ...itemOf(this.#collection, key) });
  }

  #updateOnNode(name: string): void {
    // On a real learner, the trigger refuses the update.
    const store = this.#history.oneOf(this.#assignedTo('mixed').filter(({ isLearner }) => !isLearner));
    const old = store.key('fields', 'mixed').winner?.row;
    if (!old || this.#history.cluster.down.has(store.name)) return;
    const item = itemOf(this.#collection, 'mixed');
    const row = patchedRow(old, metadataOf(name));
    store.commit((changes) =>
      changes.push(store.write(this.#collection, item, row, { id: randomId(), bodyHash: null })),
    );
    this.#acknowledged.mixed.push(name);
  }

  async check(): Promise<void> {
    const { cluster, violations } = this.#history;
    const isSettled = () => cluster.control.nodes.every(({ prepared }) => prepared.length === 0);
    await until(() => isSettled() && cluster.replicate(), { everyMs: 500 });
    for (const key of keys) this.#history.checkConverged(this.#collection, key);
    const { row, version } = this.#assignedTo('patched')[0]!.key('fields', 'patched').winner!;
    for (const name of this.#acknowledged.patched)
      if (!fieldsOf(row).includes(name)) violations.push(`patches survive: the row lacks ${name}`);
    const { crdt } = this.#collection.definition.conflicts;
    const views = crdt ? Number(valuesOf(version.crdt, crdt)['views']) : 0;
    if (views !== this.#increments)
      violations.push(`exact sums: ${this.#increments} increments have made ${views}`);
    const explained = this.#explainedFields();
    for (const name of this.#acknowledged.mixed)
      if (!explained.includes(name))
        violations.push(`nothing lost in silence: ${name} is in no row and no record`);
  }

  /** The fields of `mixed` that are in the row or in a record, or that an upsert or a delete has seen. */
  #explainedFields(): string[] {
    const holders = this.#assignedTo('mixed');
    const states = holders.map((store) => store.key('fields', 'mixed'));
    const writes = holders
      .flatMap(({ log }) => log.flatMap((entry) => ('kind' in entry ? [] : entry)))
      .filter(({ key }) => key[0] === 'mixed')
      .map(({ version, row }) => ({ ...version, fields: fieldsOf(row?.values[0]!.toString()) }));
    const kept = states.flatMap(({ winner, losses }) => [winner!.version, ...losses]);
    // An upsert leaves only `last` and its own name.
    const replacing = writes.filter(({ fields }) => fields.length <= 2);
    return writes
      .filter(
        (write) =>
          kept.some(({ dot }) => sameDot(dot, write.dot)) ||
          replacing.some((later) => later !== write && covers(later.clock, write.dot)),
      )
      .flatMap(({ fields }) => fields);
  }
}

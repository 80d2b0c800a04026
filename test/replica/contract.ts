/** The contract that every implementation of the port to a replica must pass (libs/core/src/quorum/replica/port.ts). */
import { expect, test } from '@jest/globals';
import { randomBytes, randomUUID } from 'node:crypto';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { dotOf, versionText } from '#core/model/versioning/version-view.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { classify } from '#core/postgres/classify.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { requestError } from '#core/postgres/request-error.ts';
import { expectAssigned } from '#core/quorum/replica/expected-topology.ts';
import type { Replicas, Replica } from '#core/quorum/replica/port.ts';
import type { Token } from '#core/quorum/replica/token.ts';
import {
  writeName,
  type KeyItem,
  type RequestIdentity,
  type WriteGroup,
  type BasedPatch,
  type WrittenKey,
  type WrittenPatch,
} from '#core/quorum/replica/writes.ts';
import { eventually } from '#testing/wait.ts';

/** Two nodes. Replication between them is stopped. */
export interface Subject {
  readonly replicas: Replicas;
  readonly docs: CollectionRow;
  /** A collection with the counter `views`. */
  readonly counted: CollectionRow;
  /** Replicates everything that is committed, and then stops replication again. */
  readonly replicate: () => Promise<void>;
}

const soon = () => deadlineIn(20_000);
const plain = (): RequestIdentity => ({ id: randomUUID(), bodyHash: null });
const keyed = (): RequestIdentity => ({ id: keyedRequestId(randomBytes(16)), bodyHash: 'body' });
const withoutToken = { siblings: false, token: null };

export function replicaContract(subject: () => Subject): void {
  const on = (place: number): Replica => subject().replicas.of(subject().replicas.nodes.all[place]!);
  const itemOf = (id: string, { table } = subject().docs): KeyItem => ({ id, shard: shardOf(id, table) });
  const keysOf = (id: string, collection = subject().docs) => {
    const items = [itemOf(id, collection)];
    return {
      collection,
      items,
      deadline: soon(),
      expected: expectAssigned(collection, items, subject().replicas.nodes),
    };
  };
  const groupOf = <T extends KeyItem>(
    item: T,
    request: RequestIdentity,
    more: Partial<WriteGroup<T>> = {},
  ): WriteGroup<T> => ({
    collection: subject().docs,
    parts: [{ request, items: [item] }],
    expected: [],
    deadline: soon(),
    progress: { commitSent: false },
    lockTimeoutMs: 1000,
    isShort: false,
    ...more,
  });
  const rowOf = (id: string, metadata: object, collection = subject().docs) => ({
    ...itemOf(id, collection),
    embedding: null,
    metadata: JSON.stringify(metadata),
  });
  const upsert = async (
    place: number,
    id: string,
    metadata: object = {},
    request = plain(),
  ): Promise<WrittenKey> => (await on(place).upsert(groupOf(rowOf(id, metadata), request))).written.get(id)!;
  /** Patches a row. A replica may return a refusal or throw it. This returns both as the outcome `refused`. */
  const patch = (
    place: number,
    id: string,
    overrides: Partial<BasedPatch>,
    request = plain(),
    collection = subject().docs,
  ) => {
    const item = {
      ...itemOf(id, collection),
      metadata: null,
      embedding: undefined,
      operations: null,
      ifMatch: null,
      ...overrides,
    };
    return on(place)
      .patch(groupOf(item, request, { collection }))
      .then(
        (outcomes) => outcomes.get(id)!,
        (error: unknown) => ({ kind: 'refused' as const, error }),
      );
  };
  const metadataOn = async (place: number, id: string): Promise<unknown> =>
    JSON.parse((await on(place).readRows(keysOf(id), withoutToken))!.get(id)?.metadata ?? 'null');
  const copy = async (from: number, to: number, id: string, collection = subject().docs) => {
    const wanted = {
      table: collection.table,
      keys: [[id]],
      durable: new Set<string>(),
      deadline: soon(),
      expected: null,
    };
    await on(to).mergeStates(collection, [...(await on(from).readStates(wanted)).values()], soon());
  };
  const named = ({ origin, counter }: WrittenKey) => ({ origin, counter });

  test('a write has seen the one before it, and a delete leaves a version without a row', async () => {
    const first = await upsert(0, 'life', { n: 1 });
    expect(await metadataOn(0, 'life')).toEqual({ n: 1 });
    expect(await metadataOn(1, 'life')).toBeNull();
    const deleted = (await on(0).delete(groupOf(itemOf('life'), plain()))).written.get('life')!;
    expect(deleted).toMatchObject({
      own: true,
      deleted: true,
      clock: { [first.origin]: Number(deleted.counter) },
    });
    expect(BigInt(deleted.hlc)).toBeGreaterThan(BigInt(first.hlc));
    const { rows } = await on(0).readDurableRows(keysOf('life'), withoutToken);
    expect(rows.get('life')).toMatchObject({ present: false, ...named(deleted), seen: deleted.clock });
    expect((await on(0).readVersions(keysOf('life'))).get('life')).toMatchObject({
      ...named(deleted),
      seen: deleted.clock,
    });
    expect((await on(1).readVersions(keysOf('life'))).size).toBe(0);
    expect((await on(0).delete(groupOf(itemOf('life'), plain()))).written.size).toBe(0);
  });

  test('a write gets at least the time that its request names', async () => {
    const notBeforeMs = Date.now() + 30_000;
    const { hlc } = await upsert(0, 'late', {}, { ...plain(), notBeforeMs });
    expect(Number(BigInt(hlc) >> 16n)).toBe(notBeforeMs);
  });

  test('a node that has another topology refuses, and the commit is not in doubt', async () => {
    const expected = { kind: 'members', collection: 'docs', names: ['n1', 'n2', 'n3'] } as const;
    const group = groupOf(rowOf('stale', {}), plain(), { expected: [expected] });
    expect(await on(0).upsert(group).catch(classify)).toBe('stale-map');
    expect(group.progress.commitSent).toBe(false);
    expect(await metadataOn(0, 'stale')).toBeNull();
    expect(
      await on(0)
        .readVersions({ ...keysOf('stale'), expected })
        .catch(classify),
    ).toBe('stale-map');
  });

  test('a request with a key writes once, unless that write has lost, and is refused with another body', async () => {
    const request = keyed();
    const first = await upsert(0, 'once', { n: 1 }, request);
    const again = (identity: RequestIdentity) => on(0).upsert(groupOf(rowOf('once', { n: 1 }), identity));
    expect((await again(request)).recorded.get('once')).toMatchObject({ ...named(first), hlc: first.hlc });
    await upsert(0, 'once', { n: 2 });
    expect((await again(request)).recorded.get('once')).toMatchObject({ ...named(first), hlc: null });
    expect(await metadataOn(0, 'once')).toEqual({ n: 2 });
    expect(
      await again({ ...keyed(), keyId: request.id, bodyHash: 'other' }).catch(requestError),
    ).toMatchObject({ code: 'idempotency_key_reused' });
    expect((await again({ ...request, lost: new Set([writeName('once', dotOf(first))]) })).written.size).toBe(
      1,
    );
  });

  test('a state brings the requests of replaced writes along', async () => {
    const request = keyed();
    const first = await upsert(0, 'along', { n: 1 }, request);
    await upsert(0, 'along', { n: 2 });
    const recall = (place: number) =>
      on(place).recallWrites({ request, deadline: soon() }, subject().docs.table, ['along']);
    expect(await recall(0)).toMatchObject({
      isComplete: true,
      bodyHashes: ['body'],
      recorded: [named(first)],
    });
    expect(await recall(1)).toEqual({ isComplete: true, bodyHashes: [], recorded: [] });
    await copy(0, 1, 'along');
    expect(await metadataOn(1, 'along')).toEqual({ n: 2 });
    expect((await recall(1)).recorded).toMatchObject([named(first)]);
  });

  test('of concurrent writes the later one wins, and the node says what has become of the other', async () => {
    const request = keyed();
    const loser = await upsert(0, 'raced', { by: 0 }, request);
    const winner = await upsert(1, 'raced', { by: 1 }, { ...plain(), notBeforeMs: Date.now() + 1000 });
    const { docs } = subject();
    const group = groupOf(rowOf('raced', { by: 0 }), plain());
    const wanted = {
      table: docs.table,
      keys: [['raced']],
      durable: new Set<string>(),
      deadline: soon(),
      expected: null,
    };
    const key = { ...itemOf('raced'), dots: [dotOf(loser)] };
    const arrived = await on(1).mergeStates(docs, [...(await on(0).readStates(wanted)).values()], soon(), [
      key,
    ]);
    expect(arrived.get(key)).toMatchObject({
      version: { dot: dotOf(winner) },
      seen: { ...loser.clock, ...winner.clock },
    });
    const question = {
      collection: docs,
      deadline: soon(),
      request: request.id,
      writes: [{ id: 'raced', dot: dotOf(loser) }],
    };
    expect(await on(0).readFates(question)).toMatchObject([
      { hasSeen: true, isLost: false, won: [dotOf(loser)], isSecond: false },
    ]);
    expect(await on(1).readFates(question)).toMatchObject([
      { hasSeen: true, isLost: true, won: [], clock: winner.clock },
    ]);
    const content = JSON.stringify([{ id: 'raced', ...named(loser) }]);
    await on(1).createRecord(
      { request: request.id, kind: 'unchanged', name: 'a', bodyHash: 'body', content },
      soon(),
    );
    expect([await on(0).readFates(question), await on(1).readFates(question)]).toMatchObject([
      [{ isFulfilled: false }],
      [{ isFulfilled: true }],
    ]);

    const asked: unknown[] = [];
    const second = (skipsKey: boolean) =>
      on(1).upsert({
        ...group,
        again: {
          first: new Map([['raced', dotOf(loser)]]),
          skipsKey: (_, current) => asked.push(current!.dot) > 0 && skipsKey,
        },
      });
    expect((await second(true)).written.size).toBe(0);
    expect((await second(false)).written.get('raced')!.clock).toMatchObject(loser.clock);
    expect(asked).toEqual([dotOf(winner), dotOf(winner)]);
  });

  test('a write that is to be sent comes with its state', async () => {
    const parts = [{ request: plain(), items: [rowOf('sent', { n: 1 })], readsBack: true }];
    const { states } = await on(0).upsert(groupOf(rowOf('sent', {}), plain(), { parts }));
    await on(1).mergeStates(subject().docs, [states!.get('sent')!], soon());
    expect(await metadataOn(1, 'sent')).toEqual({ n: 1 });
  });

  test('a patch merges into the row, unless that is missing, has another version, or is behind', async () => {
    const metadata = '{"b": {"c": 2}, "a": null}';
    expect(await patch(0, 'patched', { metadata })).toMatchObject({
      kind: 'refused',
      error: { code: 'vector_not_found' },
    });
    const { origin, counter, clock } = await upsert(0, 'patched', { a: 1, b: { d: 3 } });
    expect(await patch(1, 'patched', { metadata, needs: clock })).toEqual({ kind: 'behind' });
    expect(await patch(0, 'patched', { metadata, ifMatch: '9.9' })).toMatchObject({
      error: { code: 'version_mismatch' },
    });
    const request = keyed();
    const basedPatch = { metadata, needs: clock, ifMatch: versionText(origin, counter) };
    expect(await patch(0, 'patched', basedPatch, request)).toMatchObject({
      kind: 'written',
      operation: null,
      confirmed: origin,
    });
    expect(await metadataOn(0, 'patched')).toEqual({ b: { c: 2, d: 3 } });
    const records = [{ origin, operation: false, now: { origin } }];
    expect(await patch(0, 'patched', basedPatch, request)).toMatchObject({ kind: 'recorded', records });
    expect(
      await on(0).recallPatch({ request, deadline: soon() }, subject().docs.table, 'patched'),
    ).toMatchObject({ recorded: records });
  });

  test('an increment with a key counts once, on whichever nodes it is repeated', async () => {
    const { counted } = subject();
    await on(0).upsert(groupOf(rowOf('page', {}, counted), plain(), { collection: counted }));
    await copy(0, 1, 'page', counted);
    const unaware = keyed();
    const aware = keyed();
    const increment = (place: number, request: RequestIdentity) =>
      patch(place, 'page', { operations: '{"views": {"increment": 1}}' }, request, counted);
    for (const place of [0, 1]) expect(await increment(place, unaware)).toMatchObject({ kind: 'written' });
    await increment(0, aware);
    await copy(0, 1, 'page', counted);
    expect((await increment(1, aware)).kind).not.toBe('refused');
    expect(await increment(0, aware)).toMatchObject({ kind: 'recorded', records: [{ operation: true }] });
    expect((await on(1).readRows(keysOf('page', counted), withoutToken))!.get('page')!.crdt).toEqual({
      views: 2,
    });
  });

  test('a node keeps the first plan of a request that it gets', async () => {
    const { id } = keyed();
    const planOf = (content: string) =>
      ({ request: id, kind: 'plan', name: '', bodyHash: 'body', content }) as const;
    const first = await on(0).createRecord(planOf('first'), soon());
    expect(await on(0).createRecord(planOf('second'), soon())).toEqual(first);
    expect(await on(1).copyRecord(first, soon())).toBe(true);
    expect(await on(1).copyRecord({ ...first, content: 'second' }, soon())).toBe(false);
    const question = { request: { id, bodyHash: 'body' }, deadline: soon() };
    expect(await on(1).recallRecords(question)).toEqual({
      isComplete: true,
      bodyHashes: ['body'],
      recorded: [first],
    });
  });

  test('a write has arrived, and its tokens are met, when the change log has brought it', async () => {
    const { docs, replicate } = subject();
    const written = await upsert(0, 'awaited');
    expect(await on(0).confirmedNumber(soon())).toBe(written.origin);
    const key = { ...itemOf('awaited'), dots: [dotOf(written)] };
    const tokens: Token[] = [
      { collection: docs.name, writes: [{ id: key.id, dot: dotOf(written) }], positions: [] },
      { collection: docs.name, writes: [], positions: [await on(0).position(soon())] },
    ];
    const areMet = () =>
      Promise.all(
        tokens.map(
          async (token) => (await on(1).readRows(keysOf(key.id), { siblings: false, token })) !== null,
        ),
      );
    const arrives = async () =>
      (await on(1).awaitWrites(on(0).node, { collection: docs, keys: [key] })).has(key);
    expect([await arrives(), await areMet()]).toEqual([false, [false, false]]);
    expect(on(1).latencyFrom(on(0).node).isFast(monotonicMs())).toBe(false);
    await replicate();
    expect(await areMet()).toEqual([true, true]);
    await eventually('the log counts again, and has brought the write', arrives);
  });

  test('a patch takes the generation of a locking claim, which outvotes no other locking patch', async () => {
    const id = 'claimed';
    const untilMs = Date.now() + 3_600_000;
    const ours = { writer: on(0).node.number, leads: false, untilMs, yieldsTo: [] };
    const claim = { ...ours, writer: on(1).node.number, isClaim: true, isLocking: true, generation: 7 };
    await upsert(0, id);
    await on(0).reserve(keysOf(id), { ...claim, untilMs: 0 });
    await on(1).reserve(keysOf(id), claim);
    const [grant] = await on(0).reserve(keysOf(id), ours);
    const { notBeforeMs, generation: reserved } = grant!;
    const patchIn = (generation: number) =>
      patch(0, id, { metadata: '{}', reservation: { ...ours, generation } }, { ...plain(), notBeforeMs });
    expect(await patchIn(0)).toMatchObject({ error: { miss: { generation: 7 } } });
    const { version } = (await patchIn(reserved)) as WrittenPatch;
    expect(await on(0).reserve(keysOf(id), ours)).toMatchObject([{ generation: 0, notBeforeMs: 0 }]);
    expect(await on(0).reserve(keysOf(id), { ...ours, includesEnded: true })).toMatchObject([
      { notBeforeMs },
    ]);

    await copy(0, 1, id);
    const votes = (isLocking: boolean) => {
      const patches = [{ id, dot: dotOf(version), hlc: version.hlc, isLocking }];
      return on(1).readVotes(keysOf(id), { request: plain().id, patches, waitMs: 0 });
    };
    expect([await votes(false), await votes(true)]).toEqual([['against'], ['for']]);
  });

  test('a reservation bounds its patch, and outvotes earlier patches of other nodes that it has not seen', async () => {
    const id = 'reserved';
    const untilMs = Date.now() + 3_600_000;
    const ours = { writer: on(0).node.number, leads: true, untilMs };
    const theirs = { writer: on(1).node.number, leads: true, untilMs, yieldsTo: [] };
    const patchUntil = (endMs: number, request = plain()) =>
      patch(0, id, { metadata: '{}', reservation: { ...ours, untilMs: endMs } }, request);
    const request = keyed();
    await upsert(0, id);
    expect(await patchUntil(1)).toMatchObject({ error: { miss: { notBeforeMs: 0 } } });
    const seen = (await patchUntil(untilMs, request)) as WrittenPatch;
    await copy(0, 1, id);
    const unseen = (await patchUntil(untilMs)) as WrittenPatch;
    const patches = [
      { id, dot: dotOf(seen.version), hlc: null },
      { id, dot: dotOf(unseen.version), hlc: unseen.version.hlc },
    ];
    const votes = () => on(1).readVotes(keysOf(id), { request: request.id, patches, waitMs: 5 });

    expect(await on(1).reserve(keysOf(id), theirs)).toEqual([
      { id, leader: null, claimant: null, seen: seen.version.clock, notBeforeMs: 0, untilMs, generation: 0 },
    ]);
    expect(await votes()).toEqual(['for', 'absent']);
    await copy(0, 1, id);
    expect(await votes()).toEqual(['for', 'against']);

    const [grant] = await on(0).reserve(keysOf(id), theirs);
    const notBeforeMs = grant!.untilMs;
    expect(grant!.notBeforeMs).toBe(untilMs);
    expect(await patchUntil(2 * untilMs)).toMatchObject({ error: { miss: { notBeforeMs } } });
    expect(await patchUntil(2 * untilMs, { ...plain(), notBeforeMs })).toMatchObject({ kind: 'written' });
  });
}

/**
 * The contract that every implementation of the port for transactions must pass
 * (libs/features/transactions/protocol/port.ts and libs/core/src/two-phase/port.ts).
 */
import { afterEach, expect, test } from '@jest/globals';
import { randomBytes, randomUUID } from 'node:crypto';
import type { CommitCommand } from '#core/topology/transaction-state.ts';
import type { DecidedPart } from '#core/two-phase/part-progress.ts';
import { encodeState } from '#core/two-phase/write-set.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { abortReasonOf, failureOf } from '#features/transactions/protocol/errors.ts';
import type { Marker, NodeTransaction, TransactionReplicas } from '#features/transactions/protocol/port.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { Replicas } from '#core/quorum/replica/port.ts';
import { eventually } from '#testing/wait.ts';

/** What the contract tests: the ports of a cluster with two nodes. */
export interface TransactionSubject {
  readonly replicas: Replicas;
  readonly transactions: TransactionReplicas;
  readonly docs: CollectionRow;
}

const soon = () => deadlineIn(20_000);

function stepsOn(subject: () => TransactionSubject) {
  const open: NodeTransaction[] = [];
  afterEach(async () => void (await Promise.all(open.splice(0).map((transaction) => transaction.end()))));
  const node = (place: number) => subject().replicas.nodes.all[place]!;
  const itemOf = (id: string) => ({ id, shard: shardOf(id, subject().docs.table) });
  const begin = async (place = 0): Promise<NodeTransaction> => {
    const limits = { timeoutMs: 60_000, lockTimeoutMs: 200, request: null };
    const transaction = await subject()
      .transactions.of(node(place))
      .begin(limits, new AbortController().signal);
    open.push(transaction);
    await transaction.enter(subject().docs, [], []);
    return transaction;
  };
  const upsert = (transaction: NodeTransaction, id: string, onlyNew = false) =>
    transaction.upsert(subject().docs, [{ ...itemOf(id), embedding: null, metadata: '{"n": 1}' }], onlyNew);
  return {
    node,
    itemOf,
    begin,
    upsert,
    on: (place: number) => subject().transactions.of(node(place)),
    decisions: (place: number) => subject().transactions.decisions.of(node(place)),
    /** Begins a transaction on the first node, and writes a row. */
    writing: async (id: string) => {
      const transaction = await begin();
      const [written] = await upsert(transaction, id);
      return { transaction, origin: written!.origin, uuid: randomUUID() };
    },
    hasRow: async (id: string, place = 0): Promise<boolean> => {
      const keys = { collection: subject().docs, items: [itemOf(id)], deadline: soon() };
      const rows = await subject().replicas.of(node(place)).readRows(keys, { siblings: false, token: null });
      return rows!.get(id)?.present === true;
    },
  };
}

const markerOf = (uuid: string, more: Partial<Marker> = {}): Marker => ({
  uuid,
  answer: 'the answer',
  writers: ['n1'],
  confirmedAs: null,
  fence: undefined,
  record: null,
  epochs: [],
  ...more,
});

const commit = (transaction: NodeTransaction, marker: Marker) =>
  transaction.commit(marker, { commitSent: false });

/** Why the coordinator would abort the transaction. */
const reasonOf = (call: Promise<unknown>): Promise<unknown> =>
  call.then(
    () => 'it has succeeded',
    (cause: unknown) => abortReasonOf(failureOf(cause, {})),
  );

/** Tests that need replication to be stopped, and no Raft member to run. */
export function transactionContract(subject: () => TransactionSubject): void {
  const { node, itemOf, begin, upsert, on, decisions, writing, hasRow } = stepsOn(subject);
  const block = (uuid: string) => on(0).block({ uuid, notBeforeMs: Date.now(), asked: ['n1', 'n2'] }, soon());

  test('only a transaction sees its writes, until it commits them with its marker', async () => {
    const { transaction, uuid } = await writing('own');
    expect((await transaction.read(subject().docs, ['own'])).get('own')).toMatchObject({ present: true });
    expect(await upsert(transaction, 'own', true)).toHaveLength(1);
    expect([await hasRow('own'), await on(0).readMarkers(uuid, soon())]).toEqual([false, []]);
    await commit(transaction, markerOf(uuid));
    expect([await hasRow('own'), await on(0).readMarkers(uuid, soon())]).toEqual([true, ['the answer']]);
    expect(await block(uuid)).toBe('committed');
    expect(await upsert(await begin(), 'own', true)).toMatchObject([{ own: false }]);
  });

  test('a key is locked with or without a row, and a failure ends what follows it', async () => {
    const { docs } = subject();
    const { transaction: first } = await writing('written');
    await first.lock(docs, ['missing']);
    const second = await begin();
    const locking = second.lock(docs, ['missing']);
    const reading = second.read(docs, ['other']);
    await Promise.all([
      expect(reasonOf(locking)).resolves.toBe('lock_timeout'),
      expect(reading).rejects.toThrow(),
    ]);
    expect(await reasonOf(upsert(await begin(), 'written'))).toBe('lock_timeout');
    await first.end();
    expect((await (await begin()).lock(docs, ['missing', 'written'])).size).toBe(0);
  });

  test('a prepared part outlives its connection with its locks, and anybody can end it once', async () => {
    const { transaction, uuid: id } = await writing('prepared');
    const part = { id, node: 'n1' };
    const trace = async () => (await decisions(0).readHoldings([id], soon())).traceOf(part);
    await transaction.mark(markerOf(id));
    await transaction.prepare(id);
    await transaction.end();
    expect((await decisions(0).readOverview(soon())).prepared).toMatchObject([part]);
    expect([await trace(), await block(id), await hasRow('prepared')]).toEqual(['prepared', 'open', false]);
    expect(await reasonOf(upsert(await begin(), 'prepared'))).toBe('lock_timeout');
    expect(await decisions(0).endPrepared(part, 'commit', soon())).toBe(true);
    expect(await decisions(0).endPrepared(part, 'rollback', soon())).toBe(false);
    expect([await trace(), await hasRow('prepared')]).toEqual(['committed', true]);
    expect(await decisions(0).readEvidence([id], soon())).toEqual([{ id, hasMarker: true, decision: null }]);
  });

  test('a transaction cannot commit after a node has said that it has not', async () => {
    const { transaction, uuid } = await writing('blocked');
    expect(await block(uuid)).toBe('never');
    const progress = { commitSent: false };
    expect(await reasonOf(transaction.commit(markerOf(uuid), progress))).toBe('node');
    expect([progress.commitSent, await hasRow('blocked')]).toEqual([false, false]);
  });

  test('an idempotency key commits once on a node, and never for an attempt that was ended there', async () => {
    const key = { request: keyedRequestId(randomBytes(16)), bodyHash: 'body' };
    const record = { ...key, content: 'the record', hasTwoPhases: false };
    const end = (name: string) =>
      on(0).endAttempt({ ...key, kind: 'abort', name, content: null, atMs: null }, soon());
    const ended = await writing('ended');
    const first = await writing('first');
    const second = await writing('second');
    expect(await end(ended.uuid)).toEqual([]);
    expect(await reasonOf(commit(ended.transaction, markerOf(ended.uuid, { record })))).toBe('node');
    await commit(first.transaction, markerOf(first.uuid, { record }));
    expect(await reasonOf(commit(second.transaction, markerOf(second.uuid, { record })))).toBe('node');
    expect(await end(first.uuid)).toContainEqual(
      expect.objectContaining({ kind: 'commit', content: 'the record' }),
    );
  });

  test('the states of a part have its epoch, and a redo brings them to another node', async () => {
    const { docs, transactions } = subject();
    const { transaction, uuid: id, origin } = await writing('redone');
    await transaction.mark(markerOf(id, { epochs: [{ collection: docs, ids: ['redone'], generation: 7 }] }));
    const states = [...(await transaction.readStates(docs, ['redone'], soon()))!.values()];
    expect(states).toMatchObject([{ version: { epoch: 7n } }]);
    const share = { collection: docs.name, shards: [itemOf('redone').shard], epochs: null };
    const part: DecidedPart = { id, node: 'n1', origin, isFinished: false, collections: [share] };
    await using redoer = transactions.decisions.openRedoer();
    for (let times = 0; times < 2; times++)
      await redoer.redo(node(1), { part, states, request: null, bodyHash: null, redoAnswer: 'patches' }, [
        share,
      ]);
    expect([await hasRow('redone', 1), await on(1).readMarkers(id, soon())]).toEqual([true, ['patches']]);
    expect((await decisions(1).readHoldings([id], soon())).traceOf(part)).toBe('redone');
  });

  test('a node refuses a transaction lease that it does not hold', async () => {
    const using = (await begin()).useLeases(
      subject().docs,
      [itemOf('any').shard],
      [{ shard: 0, generation: 1 }],
    );
    expect(await reasonOf(using)).toBe('topology');
  });
}

/** Tests that need a running control plane. */
export function decisionContract(subject: () => TransactionSubject): void {
  const { itemOf, begin, on, decisions, writing } = stepsOn(subject);

  test('the first decision stands, and every node gets it with its write set', async () => {
    const { docs } = subject();
    const { transaction, uuid: id, origin } = await writing('decided');
    const basedOn = await transaction.mark(markerOf(id));
    const states = [...(await transaction.readStates(docs, ['decided'], soon()))!.values()];
    const part = { node: 'n1', origin, collection: docs.name, shards: [itemOf('decided').shard] };
    const parts = [{ ...part, states: states.map((state) => encodeState(state, 'n1')) }];
    const command: CommitCommand = { kind: 'commit-transaction', id, basedOn, key: null, parts, leases: [] };
    await transaction.prepare(id);
    const decide = (place: number, proposal: Parameters<ReturnType<typeof decisions>['decide']>[0]) =>
      eventually('the log has decided', () => decisions(place).decide(proposal, 1000, soon()));
    // On a busy machine, recovery may have aborted the transaction before this decision.
    const { isCommitted } = await decide(0, command);
    expect(await decide(1, { kind: 'abort-transaction', id, reason: 'late' })).toMatchObject({ isCommitted });
    await transaction.endPrepared(id, isCommitted ? 'commit' : 'rollback');
    const wanted = { afterIndex: 0, expiredIndex: Number.MAX_SAFE_INTEGER, reached: ['n1', 'n2'], gone: [] };
    const decided = (await decisions(1).readDecisions(wanted, soon())).find(
      (decision) => decision.id === id,
    )!;
    const writeSets = await Promise.all(
      decided.parts.map((decidedPart) => decisions(1).readWriteSet(decidedPart, soon())),
    );
    expect(writeSets).toMatchObject(
      isCommitted ? [{ part: { node: 'n1' }, states: [{ key: ['decided'] }] }] : [],
    );
  });

  test('when transaction leases are needed, one node opens the lease, and only that one accepts it', async () => {
    const { docs, transactions } = subject();
    await transactions.requestLeases(docs);
    const { generation } = await eventually('the oldest node has opened the lease', async () => {
      const { isNeeded, leases } = await on(0).readLeases(docs, soon());
      return (isNeeded === true && leases.find(({ isOpen }) => isOpen)) || null;
    });
    const use = async (place: number) =>
      (await begin(place)).useLeases(
        docs,
        [itemOf('any').shard],
        [{ shard: 0, generation: generation!.epoch }],
      );
    await use(0);
    expect(await reasonOf(use(1))).toBe('topology');
  });
}

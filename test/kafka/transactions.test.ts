/** Transactions in a topic: what its messages say, and what its reader returns. */
import { expect, test } from '@jest/globals';
import { changeType } from '#core/changelog/encoding/codec.ts';
import { TopicConnection } from '#core/changelog/kafka/client.kafka.ts';
import { fetchMessages } from '#core/changelog/kafka/fetch.kafka.ts';
import { inspectTopic } from '#core/changelog/kafka/topic.kafka.ts';
import type { LogBatch } from '#core/model/changes/change.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { beginning, keysOf, newLog, openReader, openAppender, read, type Log } from './kafka-log-fixture.ts';

const puts = (...keys: string[]) => keys.map((key) => ({ key, kind: 'put' as const }));
/** The batch without its end: what the topic gets if the writer crashes in the middle of the transaction. */
const begun = (batch: LogBatch): LogBatch => ({ ...batch, position: null });

async function messagesIn({
  kafka,
  topic,
}: Log): Promise<{ value: Buffer; headers: Record<string, string> }[]> {
  const connection = new TopicConnection(kafka, topic);
  const found: { value: Buffer; headers: Record<string, string> }[] = [];
  const asked = { topic, offset: 0n, leaderEpoch: -1, waitMs: 0, bytesMax: 2 ** 20 };
  try {
    await inspectTopic(connection);
    await connection.ask([0], async (leader, _, library) => {
      const fetched = await fetchMessages(leader, asked, library);
      for (const { value, headers } of fetched.batches.flatMap(({ records }) => records))
        found.push({ value: value!, headers: Object.fromEntries(headers.map((pair) => pair.map(String))) });
    });
  } finally {
    connection.destroy();
  }
  return found;
}

const placeIn = (value: Buffer): unknown =>
  changeType().toObject(changeType().decode(value), { defaults: true })['transaction'];

describeWithKafka('a topic', () => {
  test('says where a transaction ends, also if its last batch is empty', async () => {
    const log = await newLog();
    const writer = await openAppender(log);
    for (const part of log.source.parts(puts('a', 'b', 'c'))) await writer.append([part]);
    await writer.append([{ ...log.source.batch(puts('d')), rowByRow: 'fetched' }]);
    const messages = await messagesIn(log);
    expect(messages.map(({ value }) => placeIn(value))).toMatchObject([
      { index: 0, last: false },
      { index: 1, last: false },
      { index: 2, last: true },
      { index: 0, last: true },
    ]);
    expect(
      messages.map(({ headers }) => [headers['tx-index'], headers['tx-last'], headers['row-by-row']]),
    ).toEqual([
      ['0', undefined, undefined],
      ['1', undefined, undefined],
      ['2', 'true', undefined],
      ['0', 'true', 'fetched'],
    ]);
  });

  test('returns a transaction once and whole after its feed has crashed in it and gone back', async () => {
    const log = await newLog();
    const first = log.source.batch(puts('a'));
    const second = log.source.batch(puts('b', 'c', 'd'));
    const crashed = await openAppender(log);
    await crashed.append([first, begun(second)]);
    await crashed.close();
    const reader = openReader(log);
    const signal = new AbortController().signal;
    const ask = async (from: typeof beginning) => {
      const until = (await reader.positions()).end;
      return reader.hasTransaction({ from, until, signal });
    };
    const [before] = await read(reader, 1);
    const held = before!.position!;
    // More messages follow the first transaction, but no transaction ends in them. So there is nothing more to read.
    expect([await ask(beginning), await ask(held)]).toEqual([true, false]);
    await (await openAppender(log)).append([first, second]);
    expect(await ask(held)).toBe(true);
    const batches = await read(reader, 3, held);
    expect(batches.map((batch) => [keysOf([batch]), batch.rowByRow])).toEqual([[['b', 'c', 'd'], undefined]]);
  });

  test('never returns a transaction whose end does not come', async () => {
    const log = await newLog();
    await (await openAppender(log)).append([begun(log.source.batch(puts('a', 'b', 'c')))]);
    await (await openAppender(log)).append([log.source.batch(puts('d'))]);
    const reported: number[] = [];
    const reader = openReader(log, { observer: { brokenOff: ({ changes }) => reported.push(changes) } });
    expect(keysOf(await read(reader, 1))).toEqual(['d']);
    expect(reported).toEqual([2]);
  });
});

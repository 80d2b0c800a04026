import { expect, test } from '@jest/globals';
import { configOf, reviewSettings } from './topic-settings.ts';

const wanted = configOf({}, 3);
const judged = (name: string, value: string, isOwn = true) =>
  reviewSettings([{ name, value, isOwn }], wanted);
const nothing = { toSet: {}, unsafe: {} };

test('a default of the brokers is replaced, whatever it is', () => {
  expect(judged('retention.ms', '1000', false)).toEqual({
    toSet: { 'retention.ms': '604800000' },
    unsafe: {},
  });
  expect(judged('compression.type', 'gzip', false).toSet).toEqual({ 'compression.type': 'producer' });
  expect(judged('cleanup.policy', 'compact', false).toSet).toEqual({ 'cleanup.policy': 'delete' });
  expect(judged('retention.ms', '604800000', false)).toEqual(nothing);
  expect(judged('segment.bytes', '1', false)).toEqual(nothing);
});

test.each([
  ['cleanup.policy', 'compact,delete'],
  ['retention.ms', '1000'],
  ['retention.bytes', '1000'],
  ['max.message.bytes', '1000'],
  ['unclean.leader.election.enable', 'true'],
])('%s=%s of the topic itself stays, and is told', (name, value) => {
  expect(judged(name, value)).toEqual({ toSet: {}, unsafe: { [name]: wanted[name] } });
});

test.each([
  ['retention.ms', '-1'],
  ['retention.ms', '704800000'],
  ['max.message.bytes', '167108864'],
  ['min.insync.replicas', '1'],
  ['compression.type', 'zstd'],
])('%s=%s of the topic itself loses nothing', (name, value) => {
  expect(judged(name, value)).toEqual(nothing);
});

test('a table topic that is not flushed with each batch is told', () => {
  const found = [{ name: 'flush.messages', value: '1000', isOwn: true }];
  const compacted = configOf({ compacted: { partitions: 1 } }, 3);
  expect(reviewSettings(found, compacted)).toEqual({ toSet: {}, unsafe: { 'flush.messages': '1' } });
});

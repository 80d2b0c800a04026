import { expect, test } from '@jest/globals';
import { allOperations, operationCatalog } from '#testing/operations.ts';
import { api as transactions } from '#features/transactions/contract.ts';
import { api } from './catalog.ts';
import { inputOfHttp, type HttpParts } from './input.ts';
import type { Operation } from './operation.ts';

test('a collection in the path of a route is what its rights look at', () => {
  for (const { id, path, on, needs } of allOperations) {
    const field = /\{(collection|name)\}/.exec(path)?.[1];
    if (field !== undefined && !needs.includes('cluster:admin')) expect([id, on]).toEqual([id, field]);
  }
});

test('exports are audited, and all changes except writes of vectors by id and renewals', () => {
  for (const { id, method, tag, audit, needs, rpc } of allOperations) {
    const reads =
      method === 'get' ||
      (/^(vectors|search)$/.test(tag) && !/^(delete|patch)Vectors$/.test(id)) ||
      /^(importVectors|callMcp|renewLease|(begin|commit|rollback)Transaction)$/.test(id);
    expect([id, audit !== undefined]).toEqual([id, !reads || id === 'exportVectors']);
    if (needs === 'no key') expect(rpc).toBeUndefined();
  }
});

test('HEAD needs what GET needs', () => {
  expect(operationCatalog.ofRoute('HEAD', '/v1/cluster/nodes')).toBe(api.listNodes);
});

test('the input of a method is one object, so a name means one thing in all parts of a request', () => {
  for (const { id, params, query, body } of allOperations) {
    const others = [query, body].flatMap((part) => Object.keys(part?.shape ?? {}));
    expect([id, others.filter((name) => name in (params?.shape ?? {}))]).toEqual([id, []]);
  }
});

const http = (operation: Operation, parts: Partial<HttpParts>) =>
  inputOfHttp(operation, { params: {}, query: {}, headers: {}, body: undefined, ...parts });

test('texts in a query become numbers and booleans, and headers become fields', () => {
  expect(http(api.listConflicts, { query: { limit: '2', noise: 'false', key: '7' } })).toEqual({
    limit: 2,
    noise: false,
    key: '7',
  });
  expect(http(api.setThrottle, { headers: { 'if-match': '3' }, body: { bytesPerSecond: null } })).toEqual({
    ifMatch: '3',
    bytesPerSecond: null,
  });
});

test('the operations of a transaction are passed on as they are, so that no schema walks their embeddings', () => {
  const operations = [{ op: 'upsert', vectors: [{ embedding: ['no number'] }] }];
  expect(http(transactions.runTransaction, { body: { operations } })['operations']).toBe(operations);
  expect(http(transactions.executeInTransaction, { body: operations[0] })['vectors']).toBe(
    operations[0]!.vectors,
  );
});

test.each<[keyof typeof api, Partial<HttpParts>, string, string]>([
  ['listNodes', { query: { limit: '0' } }, 'invalid_request', 'limit: must be a whole number from 1 to 1000'],
  ['listNodes', { query: { limit: 'x' } }, 'invalid_request', 'limit: must be a whole number from 1 to 1000'],
  ['listNodes', { query: { page: '2' } }, 'unknown_field', 'page'],
  ['getHealth', { query: { constructor: '2' } }, 'unknown_field', 'constructor'],
  ['listConflicts', { query: { collection: 'A' } }, 'invalid_request', 'a collection name'],
  ['listConflicts', { query: { key: ['a', 'b'] } }, 'invalid_request', 'key: '],
  ['listConflicts', { query: { since: '2026-02-30T00:00:00Z' } }, 'invalid_request', 'since: must be a time'],
  ['addWitness', {}, 'invalid_request', 'the body is empty'],
  ['preflight', { body: [] }, 'invalid_request', 'the body: '],
  ['setThrottle', { body: {} }, 'invalid_request', 'bytesPerSecond: is required'],
  ['releaseLease', { query: { epoch: '1' }, body: { epoch: 2 } }, 'invalid_request', 'epoch: '],
])('%s refuses %j', (id, parts, code, detail) => {
  expect(() => http(api[id], parts)).toThrow(
    expect.objectContaining({ code, detail: expect.stringContaining(detail) }),
  );
});

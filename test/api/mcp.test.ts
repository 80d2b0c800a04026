/** Tests the MCP endpoint for AI agents, with the client of the official SDK. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { Client, StreamableHTTPClientTransport } from '@modelcontextprotocol/client';
import { makeTools } from '#api/tools.ts';
import { digestOf } from '#core/platform/access/api-key.ts';
import { allOperations } from '#testing/operations.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { manual } from '../documents/manual.ts';

const grants = {
  admin: '*',
  reader: 'vectors:read@docs',
  writer: 'vectors:read+vectors:write@docs',
  acme: '*;tenant=acme',
};
const keys = Object.entries(grants).map(
  ([key, grant]) => `${key}=sha256:${digestOf(key).toString('hex')}:${grant}`,
);
const headers = { 'x-api-key': 'admin' };

const gateways = {} as Record<'off' | 'read' | 'write', TestGateway>;
const clients: Client[] = [];
let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
  // A put of a document takes a lease, which needs the replicator.
  await cluster.replicator.start();
  for (const mode of ['off', 'read', 'write'] as const) {
    // The gateway admits only one request at a time. A tool that needed a second admission would block itself.
    const env = {
      PGQUORUM_API_KEYS: keys.join(','),
      PGQUORUM_REQUESTS_MAX: '1',
      ...(mode !== 'off' && { PGQUORUM_MCP: mode }),
    };
    gateways[mode] = await cluster.startGateway(env);
  }
  for (const name of ['docs', 'secret']) {
    const body = { dimension: 2, textSearch: { field: 'text' } };
    await gateways.off.send('PUT', `/v1/collections/${name}`, { body, headers });
    const raw = `{"vectors": [{"id": "a/1", "embedding": [1, 0],
      "metadata": {"text": "red shoes", "n": 12345678901234567890}},
      {"id": "b", "embedding": [0, 1], "metadata": {"text": "a blue hat"}}]}`;
    await gateways.off.send('POST', `/v1/collections/${name}/vectors`, { raw, headers });
  }
});

afterAll(async () => {
  for (const client of clients) await client.close();
  await cluster[Symbol.asyncDispose]();
});

const urlOf = (mode: keyof typeof gateways) =>
  new URL(`http://127.0.0.1:${gateways[mode].gateway.httpPort}/mcp`);

describe.each([
  ['2025', 'legacy'],
  ['2026', { pin: '2026-07-28' }],
] as const)('with a revision of %s', (_year, revision) => {
  async function agent(mode: keyof typeof gateways, key: string) {
    const client = new Client({ name: 'a test', version: '1' }, { versionNegotiation: { mode: revision } });
    const errors: Error[] = [];
    // oxlint-disable-next-line unicorn/prefer-add-event-listener -- the client has no such method
    client.onerror = (error) => errors.push(error);
    clients.push(client);
    const requestInit = { headers: { authorization: `Bearer ${key}` } };
    await client.connect(new StreamableHTTPClientTransport(urlOf(mode), { requestInit }));
    const text = async (name: string, args: Record<string, unknown> = {}) => {
      const { content, isError } = await client.callTool({ name, arguments: args });
      return { isError, text: (content as { text: string }[])[0]!.text };
    };
    const call = async (name: string, args?: Record<string, unknown>): Promise<unknown> => {
      const result = await text(name, args);
      return result.isError === true ? { refused: JSON.parse(result.text) } : JSON.parse(result.text);
    };
    const offered = async () => (await client.listTools()).tools.map(({ name }) => name).toSorted();
    return { client, errors, text, call, offered };
  }
  const reading = [
    'count_by_value',
    'count_rows',
    'get_collection',
    'get_rows',
    'list_aliases',
    'list_collections',
    'list_rows',
    'search',
  ];
  const denied = { refused: { code: 'permission_denied' } };
  const collection = 'docs';

  test('it is off by default, and needs a key', async () => {
    await expect(agent('off', 'admin')).rejects.toThrow();
    await expect(agent('read', 'wrong')).rejects.toThrow();
  });

  test('an agent lists collections, searches, gets rows, and asks for health', async () => {
    const { call, text, errors } = await agent('read', 'admin');
    expect(await call('list_collections', { limit: 1 })).toMatchObject({ items: [{ name: 'docs' }] });
    expect(await call('get_collection', { name: 'docs' })).toMatchObject({ rows: 2 });
    expect(await call('search', { collection, text: 'which hat?' })).toMatchObject({
      matches: [{ id: 'b' }],
    });
    expect(await call('search', { collection, id: 'a/1', k: 1 })).toMatchObject({ matches: [{ id: 'a/1' }] });
    expect(await call('count_rows', { collection, filter: { text: 'red shoes' } })).toEqual({ count: 1 });
    expect(await call('list_rows', { collection, limit: 1 })).toMatchObject({ items: [{ id: 'a/1' }] });
    const rows = (await text('get_rows', { collection, ids: ['a/1'], consistency: 'all' })).text;
    expect(rows).toContain('12345678901234567890');
    expect(rows).not.toContain('embedding');
    expect(await call('health')).toMatchObject({ problems: expect.any(Array) });
    expect(errors).toEqual([]);
  });

  test('no key writes unless the setting allows it', async () => {
    const { call, offered, client } = await agent('read', 'admin');
    expect(await offered()).toEqual([...reading, 'health'].toSorted());
    expect((await client.listTools()).tools.every(({ annotations }) => annotations?.readOnlyHint)).toBe(true);
    expect(await call('delete_row', { collection, id: 'b' })).toMatchObject(denied);
    expect(await call('upsert_rows', { collection, vectors: [{ id: 'c', embedding: null }] })).toMatchObject(
      denied,
    );
    expect(await call('count_rows', { collection })).toEqual({ count: 2 });
  });

  test('the rights are those of the key', async () => {
    const { call, offered } = await agent('write', 'reader');
    expect(await offered()).toEqual(reading);
    expect(await call('list_collections')).toMatchObject({ items: [{ name: 'docs' }] });
    expect(await call('search', { collection: 'secret', text: 'hat' })).toMatchObject(denied);
    expect(await call('health')).toMatchObject(denied);
    expect(await call('delete_row', { collection, id: 'b' })).toMatchObject(denied);
    expect(await call('search', { collection, text: 'hat' })).not.toHaveProperty('nodes');
  });

  test('with the setting and the right, an agent writes, patches and deletes', async () => {
    const { call } = await agent('write', 'writer');
    const id = 'new row?#/%';
    const row = async () => call('get_rows', { collection, ids: [id] });
    await call('upsert_rows', { collection, vectors: [{ id, embedding: [1, 1], metadata: { a: 1 } }] });
    await call('patch_row', { collection, id, metadata: { b: 2 } });
    expect(await row()).toMatchObject({ items: [{ id, metadata: { a: 1, b: 2 } }] });
    await call('delete_row', { collection, id });
    expect(await row()).toMatchObject({ items: [{ error: { code: 'vector_not_found' } }] });
    const document = { collection, source: 'a.md', text: '# A\n\nWords.' };
    expect(await call('put_document', document)).toMatchObject({ written: 1, done: true });
    expect(await call('put_document', { ...document, text: '' })).toMatchObject({ removed: 1 });
  });

  test('a tenant finds only its own rows, in every round of a search for groups', async () => {
    const body = { dimension: 2, tenant: { field: 'org' }, textSearch: { field: 'text' } };
    await gateways.off.send('PUT', '/v1/collections/tenants', { body, headers });
    const write = (tenant: string, kinds: readonly string[]) =>
      gateways.off.send('POST', '/v1/collections/tenants/vectors', {
        body: {
          vectors: kinds.map((kind, at) => ({
            id: `${at}`,
            embedding: [1, at],
            metadata: { kind, text: 'hat' },
          })),
        },
        headers: { ...headers, 'pgquorum-tenant': tenant },
      });
    await write('acme', [...Array<string>(99).fill('common'), 'last']);
    await write('other', ['foreign']);
    const { call } = await agent('read', 'acme');
    for (const near of [{ embedding: [1, 0] }, { text: 'hat' }])
      expect(
        await call('search', { collection: 'tenants', ...near, groupBy: { field: 'kind' } }),
      ).toMatchObject({
        matches: [
          { id: '0', group: 'common' },
          { id: '99', group: 'last' },
        ],
      });
    expect(
      await call('search', { collection: 'tenants', text: 'hat', groupBy: { field: '$id' } }),
    ).toHaveProperty('refused');
    expect(await call('count_rows', { collection })).toMatchObject(denied);
  });

  test('a wrong call is told what is wrong, and cannot reach another operation', async () => {
    const { call, client } = await agent('write', 'admin');
    const refusal = (detail: RegExp) => ({ refused: { detail: expect.stringMatching(detail) } });
    expect(await call('search', { text: 'hat' })).toMatchObject(refusal(/^collection: is missing/));
    expect(await call('search', { collection, query: 'hat' })).toMatchObject(refusal(/query/));
    expect(await call('search', { collection, text: 'hat', k: 0 })).toMatchObject(refusal(/^k: /));
    expect(await call('delete_row', { collection, id: '..' })).toMatchObject(refusal(/^id: cannot/));
    expect(await call('get_collection', { name: '../cluster/nodes' })).toHaveProperty('refused');
    await expect(client.callTool({ name: 'drop_all' })).rejects.toThrow('there is no tool drop_all');
  });
});

test('a gateway says how to turn it on, and takes one message at a time', async () => {
  const body = { jsonrpc: '2.0', id: 1, method: 'ping' };
  expect(await gateways.off.send('POST', '/mcp', { body, headers })).toMatchObject({
    status: 404,
    body: { detail: expect.stringContaining('PGQUORUM_MCP') },
  });
  expect(await gateways.read.send('POST', '/mcp', { body: [body, body], headers })).toMatchObject({
    status: 400,
  });
});

test('a request for notifications ends, so that it does not keep its slot', async () => {
  const client = new Client({ name: 'a test', version: '1' }, { versionNegotiation: { mode: 'auto' } });
  clients.push(client);
  await client.connect(new StreamableHTTPClientTransport(urlOf('read'), { requestInit: { headers } }));
  await expect(client.listen({ toolsListChanged: true })).rejects.toThrow();
  expect((await client.listTools()).tools).not.toEqual([]);
});

test('the guide lists the tools, and their schemas need no references', () => {
  const guide = manual('docs/guides/clients.md#agents');
  const listed = [...guide.matchAll(/^- `(read|write)`.*(\n .*)*/gm)].flatMap(([item, mode]) =>
    [...item.matchAll(/`(\w+)` \(`(\w+)`\)/g)].map(([, name, id]) => `${name} ${id} ${mode}`),
  );
  const tools = makeTools(allOperations);
  expect(listed.toSorted()).toEqual(
    tools
      .map(({ name, operation, isReadOnly }) => `${name} ${operation.id} ${isReadOnly ? 'read' : 'write'}`)
      .toSorted(),
  );
  expect(JSON.stringify(tools.map(({ inputSchema }) => inputSchema))).not.toMatch(/\$ref|\$defs/);
});

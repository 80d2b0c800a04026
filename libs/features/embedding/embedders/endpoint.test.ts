import { afterEach, beforeEach, expect, test } from '@jest/globals';
import { EmbeddingEndpoint, endpointKey, vectorOf } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import type { EmbedderEndpoint } from '#core/platform/config/settings.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { Endpoint } from './endpoint.ts';

const model = 'first-4';
let server: EmbeddingEndpoint;
beforeEach(async () => void (server = await EmbeddingEndpoint.start()));
afterEach(() => server[Symbol.asyncDispose]());

function open(more: Partial<EmbedderEndpoint> = {}) {
  const settings = { name: 'test', url: server.url, key: endpointKey, batchSize: 8, concurrency: 2, ...more };
  const endpoint = new Endpoint(settings, () => undefined);
  return async (texts: readonly string[], withinMs = 60_000) =>
    (await endpoint.embed(texts, { embedder: { model }, deadline: deadlineIn(withinMs) })).map((result) =>
      isPgquorumError(result) ? `${result.code}: ${result.detail}` : [...result],
    );
}

const textsOf = (count: number): string[] => Array.from({ length: count }, (_, at) => `text ${at}`);
const vectorsOf = (texts: readonly string[]) => texts.map((text) => vectorOf(text, model));

test('the texts of many requests go together, in calls of a limited size and number', async () => {
  const gate = Promise.withResolvers<void>();
  server.before = () => gate.promise;
  const embed = open();
  const texts = textsOf(34);
  const all = Promise.all(texts.map((text) => embed([text])));
  await eventually('two calls run', () => server.calls.length === 2);
  gate.resolve();
  expect((await all).flat()).toEqual(vectorsOf(texts));
  expect(server.calls.map(({ input }) => input.length)).toEqual([1, 1, 8, 8, 8, 8]);
  expect(server.mostAtOnce).toBe(2);
});

test('a search does not wait behind an import', async () => {
  const embed = open({ concurrency: 1 });
  await Promise.all([embed(textsOf(80), 600_000), embed(['question'])]);
  expect(server.calls[1]!.input[0]).toBe('question');
});

test('after 429 no call is made for as long as the endpoint asks, and then all texts are embedded', async () => {
  const times: number[] = [];
  server.before = () =>
    times.push(performance.now()) <= 4 ? { status: 429, headers: { 'retry-after': '0.3' } } : undefined;
  expect(await open({ concurrency: 1 })(textsOf(12))).toEqual(vectorsOf(textsOf(12)));
  for (let at = 1; at <= 4; at++) expect(times[at]! - times[at - 1]!).toBeGreaterThan(295);
});

test.each([
  [400, 'text_refused'],
  [500, 'embedder_unavailable'],
])('a text that causes %i fails alone', async (status, code) => {
  server.before = ({ input }) => (input.includes('text 2') ? { status } : undefined);
  const expected: unknown[] = vectorsOf(textsOf(4));
  expected[2] = `${code}: the endpoint test answers ${status}`;
  expect(await open()(textsOf(4))).toEqual(expected);
});

test.each([[[0, 0]], [[1, null]]])('the vector %j is not taken', async (embedding) => {
  server.before = () => ({ status: 200, body: { data: [{ embedding }] } });
  expect(await open()(['a'])).toEqual([expect.stringMatching(/^embedder_unavailable: .* only zeros/)]);
});

test('a request ends at its deadline, and says what is wrong with the endpoint', async () => {
  server.before = () => ({ status: 429, headers: { 'retry-after': '30' } });
  const embed = open();
  const first = embed(['a'], 2000);
  await eventually('the endpoint is called', () => server.calls.length > 0);
  expect(await first).toEqual(['embedder_unavailable: the endpoint test answers 429']);
  expect(server.calls).toHaveLength(1);
});

test('no error shows the key or the address', async () => {
  expect(await open({ key: 'secret' })(['a'])).toEqual([
    'embedder_misfit: the endpoint test refuses the key (401)',
  ]);
  expect(await open({ url: 'http://127.0.0.1:1/secret' })(['a'])).toEqual([
    expect.stringMatching(/^embedder_unavailable: the endpoint test does not answer \(\w+\)$/),
  ]);
});

test('an error says the usual causes in its own words, and never quotes the endpoint', async () => {
  const message = `"another row" exceeds the context length at ${server.url} for ${endpointKey}`;
  server.before = () => ({ status: 400, body: { error: { message } } });
  expect(await open()(['a'])).toEqual([
    'text_refused: the endpoint test answers 400: the text is too long for the model',
  ]);
});

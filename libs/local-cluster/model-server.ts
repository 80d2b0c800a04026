/**
 * The process that serves the local models (local-model.ts) on loopback: the embedder with the API of OpenAI, and the
 * reranker with that of Cohere.
 */
import { createWriteStream, existsSync } from 'node:fs';
import { mkdir, readFile, rename, rm } from 'node:fs/promises';
import { createServer, type IncomingMessage } from 'node:http';
import { createRequire } from 'node:module';
import { availableParallelism } from 'node:os';
import { dirname, join } from 'node:path';
import { json } from 'node:stream/consumers';
import { pipeline } from 'node:stream/promises';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { crossEncoderOf, type BertConfig } from './cross-encoder.ts';
import type { ModelServerOptions } from './local-model.ts';

/** The parts of `@huggingface/transformers` that this server uses. */
interface Transformers {
  readonly env: { cacheDir: string; remoteHost: string; allowRemoteModels: boolean };
  readonly AutoTokenizer: { from_pretrained(model: string): Promise<Tokenizer> };
  pipeline(task: 'feature-extraction', model: string, options: object): Promise<Extractor>;
}

interface Tokenizer {
  /** Begins with the token of a text's start, and ends with the separator. */
  encode(text: string): number[];
}

interface Extractor {
  (text: string, options: object): Promise<{ readonly data: Float32Array }>;
}

/** The parts of `onnxruntime-node` that this server uses. */
interface Runtime {
  readonly Tensor: new (values: Int32Array) => object;
  readonly InferenceSession: {
    create(
      model: Uint8Array,
      options: object,
    ): Promise<{ run(inputs: object): Promise<{ logit: { data: Float32Array } }> }>;
  };
}

/** How well a passage answers a question, from 0 to 1. */
type Scorer = (question: string, passage: string) => Promise<number>;
type Body = Readonly<Record<string, unknown>>;
type Answer = readonly [status: number, body: object];

const { port, runtime, embedder, reranker, hub, cacheDir } = JSON.parse(
  process.argv[2]!,
) as ModelServerOptions;
const require = createRequire(join(runtime, 'package.json'));
const transformers = require('@huggingface/transformers') as Transformers;
const remoteHost = hub?.replace(/\/?$/, '/') ?? transformers.env.remoteHost;
Object.assign(transformers.env, { cacheDir, remoteHost, allowRemoteModels: embedder.folder === undefined });
// Uses at most half of the cores, because the databases run on the same machine.
const sessionOptions = { intraOpNumThreads: Math.min(4, Math.ceil(availableParallelism() / 2)) };

/** Ends a download, which would keep the process alive. */
const stopping = new AbortController();

/** Reads a file of the reranker from its folder, or from the cache, into which it is downloaded once. */
async function rerankerFile(name: string): Promise<Buffer> {
  const path = join(reranker.folder ?? join(cacheDir, reranker.model), name);
  if (reranker.folder === undefined && !existsSync(path)) {
    const response = await fetch(`${remoteHost}${reranker.model}/resolve/main/${name}`, {
      signal: stopping.signal,
    });
    if (!response.ok) throw new Error(`the model hub answers ${response.status} for ${name}`);
    await mkdir(dirname(path), { recursive: true });
    const partial = `${path}.${process.pid}`;
    try {
      await pipeline(response.body!, createWriteStream(partial));
      await rename(partial, path);
    } finally {
      await rm(partial, { force: true });
    }
  }
  return readFile(path);
}

async function loadScorer(): Promise<Scorer> {
  const { InferenceSession, Tensor } = require('onnxruntime-node') as Runtime;
  const config = JSON.parse(String(await rerankerFile('config.json'))) as BertConfig & {
    readonly max_position_embeddings: number;
  };
  const tokenizer = await transformers.AutoTokenizer.from_pretrained(reranker.folder ?? reranker.model);
  const model = crossEncoderOf(await rerankerFile('model.safetensors'), config);
  const session = await InferenceSession.create(model, sessionOptions);
  const cut = (ids: number[], most: number): number[] => [
    ...ids.slice(0, -1).slice(0, most - 1),
    ids.at(-1)!,
  ];
  return async (question, passage) => {
    const first = cut(tokenizer.encode(question), config.max_position_embeddings / 2);
    const second = cut(tokenizer.encode(passage).slice(1), config.max_position_embeddings - first.length);
    const tokens = Int32Array.from([...first, ...second]);
    const { logit } = await session.run({
      tokens: new Tensor(tokens),
      positions: new Tensor(tokens.map((_, at) => at)),
      segments: new Tensor(tokens.map((_, at) => Number(at >= first.length))),
    });
    return 1 / (1 + Math.exp(-logit.data[0]!));
  };
}

function reportFailedLoad(model: string, cause: Error): void {
  const advice = embedder.folder === undefined ? '; without access to the model hub, use --model-folder' : '';
  process.stderr.write(`${model} could not be loaded: ${cause.message.split('\n')[0]}${advice}\n`);
}

let loadedScorer: Promise<Scorer | undefined> | undefined;

/** If the reranker cannot be loaded, the next call tries again. */
const scorer = (): Promise<Scorer | undefined> =>
  (loadedScorer ??= loadScorer().catch((cause: Error) => {
    if (!stopping.signal.aborted) reportFailedLoad(reranker.model, cause);
    return (loadedScorer = undefined);
  }));

const refusal = (status: number, message: string): Answer => [status, { error: { message } }];

async function embed(body: Body, extract: Extractor): Promise<Answer> {
  const { model } = embedder;
  const texts = [body['input']].flat();
  if (!texts.every((text) => typeof text === 'string'))
    return refusal(400, 'input must be a text, or a list of texts');
  if (body['model'] !== model) return refusal(404, `the only model here is ${model}`);
  const data = [];
  // Embeds one text at a time. In a batch, the quantized model makes each vector depend on the other texts.
  for (const [index, text] of texts.entries()) {
    const floats = Float32Array.from((await extract(text, { pooling: 'mean', normalize: true })).data);
    const embedding =
      body['encoding_format'] === 'base64' ? Buffer.from(floats.buffer).toString('base64') : [...floats];
    data.push({ object: 'embedding', index, embedding });
  }
  return [200, { object: 'list', model, data }];
}

async function rerank({ model, query, documents }: Body, request: IncomingMessage): Promise<Answer> {
  if (
    typeof query !== 'string' ||
    !Array.isArray(documents) ||
    documents.some((one) => typeof one !== 'string')
  )
    return refusal(400, 'query must be a text, and documents a list of texts');
  if (model !== reranker.model) return refusal(404, `the only model here is ${reranker.model}`);
  const score = await scorer();
  if (score === undefined) return refusal(404, `no model: ${reranker.model} could not be loaded`);
  const results = [];
  for (const [index, passage] of (documents as string[]).entries()) {
    await nextTurn();
    if (request.socket.destroyed) return refusal(408, 'the caller has hung up');
    results.push({ index, relevance_score: await score(query, passage) });
  }
  return [200, { results: results.toSorted((a, b) => b.relevance_score - a.relevance_score) }];
}

async function answer(request: IncomingMessage, extract: Extractor): Promise<Answer> {
  if (request.method !== 'POST' || !['/v1/embeddings', '/v1/rerank'].includes(request.url!))
    return refusal(404, 'use POST /v1/embeddings or POST /v1/rerank');
  // A body that is not JSON has no texts, and is refused for that.
  const body = ((await json(request).catch(() => null)) ?? {}) as Body;
  return request.url === '/v1/rerank' ? rerank(body, request) : embed(body, extract);
}

function serve(extract: Extractor): void {
  const server = createServer((request, response) => {
    void answer(request, extract)
      .catch((cause: Error) => refusal(500, cause.message))
      .then(([status, body]) =>
        response.writeHead(status, { 'content-type': 'application/json' }).end(JSON.stringify(body)),
      );
  }).listen(port, '127.0.0.1');
  process.once('SIGTERM', () => {
    stopping.abort();
    server.close().closeAllConnections();
  });
  // The cluster is ready without the reranker, which is four times as large as the embedder.
  if (reranker.isOffered) void scorer();
}

await transformers
  .pipeline('feature-extraction', embedder.folder ?? embedder.model, {
    dtype: 'q8',
    session_options: sessionOptions,
  })
  .then(serve, (cause: Error) => {
    reportFailedLoad(embedder.model, cause);
    process.exitCode = 1;
  });

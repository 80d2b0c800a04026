/** The process that serves the local model (local-model.ts), with the embeddings API of OpenAI, on loopback. */
import { createServer, type IncomingMessage } from 'node:http';
import { createRequire } from 'node:module';
import { availableParallelism } from 'node:os';
import { join } from 'node:path';
import { json } from 'node:stream/consumers';
import type { ModelServerOptions } from './local-model.ts';

/** The parts of `@huggingface/transformers` that this server uses. */
interface Transformers {
  readonly env: { cacheDir: string; remoteHost: string; allowRemoteModels: boolean };
  pipeline(task: 'feature-extraction', model: string, options: object): Promise<Extractor>;
}

interface Extractor {
  (text: string, options: object): Promise<{ readonly data: Float32Array }>;
}

const { port, runtime, model, folder, hub, cacheDir } = JSON.parse(process.argv[2]!) as ModelServerOptions;

async function load(): Promise<Extractor> {
  const require = createRequire(join(runtime, 'package.json'));
  const transformers = require('@huggingface/transformers') as Transformers;
  const remoteHost = hub?.replace(/\/?$/, '/') ?? transformers.env.remoteHost;
  Object.assign(transformers.env, { cacheDir, remoteHost, allowRemoteModels: folder === undefined });
  // Uses at most half of the cores, because the databases run on the same machine.
  const threads = Math.min(4, Math.ceil(availableParallelism() / 2));
  const options = { dtype: 'q8', session_options: { intraOpNumThreads: threads } };
  return transformers.pipeline('feature-extraction', folder ?? model, options);
}

const refusal = (status: number, message: string) => [status, { error: { message } }] as const;

async function answer(request: IncomingMessage, extract: Extractor): Promise<readonly [number, object]> {
  if (request.method !== 'POST' || request.url !== '/v1/embeddings')
    return refusal(404, 'use POST /v1/embeddings');
  // A body that is not JSON has no input, and is refused for that.
  const body = ((await json(request).catch(() => null)) ?? {}) as Record<string, unknown>;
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

function serve(extract: Extractor): void {
  const server = createServer((request, response) => {
    void answer(request, extract)
      .catch((cause: Error) => refusal(500, cause.message))
      .then(([status, body]) =>
        response.writeHead(status, { 'content-type': 'application/json' }).end(JSON.stringify(body)),
      );
  }).listen(port, '127.0.0.1');
  process.once('SIGTERM', () => server.close().closeAllConnections());
}

await load().then(serve, (cause: Error) => {
  const advice = folder === undefined ? '; without access to the model hub, use --model-folder' : '';
  process.stderr.write(`${model} could not be loaded: ${cause.message.split('\n')[0]}${advice}\n`);
  process.exitCode = 1;
});

/**
 * The small embedder and reranker that `pgquorum up --local-model` serves for a trial. Their runtime is larger than all
 * of pgquorum, so it is not a dependency. On first use, the runtime is installed into the cache of the machine, from
 * its own package-lock.json.
 */
import { createHash } from 'node:crypto';
import { copyFileSync, existsSync, mkdirSync, mkdtempSync, readFileSync, renameSync, rmSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import type { EmbedderEndpoint, ModelEndpoint } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { machineCacheDir } from './find-postgres.ts';
import { portOr } from './ports.ts';
import { run } from './process.ts';

export const localModelName = 'Xenova/all-MiniLM-L6-v2';
const rerankerName = 'cross-encoder/ms-marco-MiniLM-L6-v2';
const modelFiles = ['config.json', 'tokenizer.json', 'tokenizer_config.json', 'onnx/model_quantized.onnx'];

interface ModelSource {
  readonly model: string;
  /** The folder with the files of the model. If undefined, they are fetched from `hub` into `cacheDir`. */
  readonly folder: string | undefined;
}

/** The only argument of model-server.ts, as JSON. */
export interface ModelServerOptions {
  readonly port: number;
  /** The folder whose node_modules contain the runtime of the model. */
  readonly runtime: string;
  readonly embedder: ModelSource;
  readonly reranker: ModelSource & { readonly isOffered: boolean };
  readonly hub: string | undefined;
  readonly cacheDir: string;
}

export interface LocalModel {
  readonly endpoint: EmbedderEndpoint;
  /** Undefined if the folder of the model has no folder `reranker`. */
  readonly reranker: ModelEndpoint | undefined;
  /** The script and the arguments that start the model server. The server listens only once the model is loaded. */
  readonly entry: string;
  readonly args: readonly string[];
}

interface LocalModelOptions {
  readonly folder?: string | undefined;
  readonly print: (line: string) => void;
  readonly signal?: AbortSignal;
}

export async function prepareLocalModel(options: LocalModelOptions): Promise<LocalModel> {
  const folder = options.folder === undefined ? undefined : resolve(options.folder);
  const missing = modelFiles.filter((file) => folder !== undefined && !existsSync(join(folder, file)));
  if (missing.length > 0)
    throw new PgquorumError(
      'settings_invalid',
      `${folder} must have the files of ${localModelName}, but lacks ${missing.join(', ')}`,
    );
  const runtime = await installRuntime(options);
  const port = await portOr(0);
  const hub = process.env['HF_ENDPOINT'] || undefined;
  const cacheDir = join(machineCacheDir(), 'models');
  const rerankerFolder = folder === undefined ? undefined : join(folder, 'reranker');
  const isOffered = rerankerFolder === undefined || existsSync(rerankerFolder);
  const embedder = { model: localModelName, folder };
  const reranker = { model: rerankerName, folder: rerankerFolder, isOffered };
  const server: ModelServerOptions = { port, runtime, embedder, reranker, hub, cacheDir };
  const url = `http://127.0.0.1:${port}/v1`;
  // Small batches keep a search from waiting long. Two concurrent calls keep the model busy between answers.
  const limits = { batchSize: 16, concurrency: 2, maxTokens: 512 };
  return {
    endpoint: { name: 'local', url, model: localModelName, ...limits },
    reranker: isOffered ? { name: 'local', url, model: rerankerName } : undefined,
    entry: join(projectRoot, 'dist/libs/local-cluster/model-server.js'),
    args: [JSON.stringify(server)],
  };
}

/** Installs into a temporary folder and then renames it, so that no process ever sees half an installation. */
async function installRuntime({ print, signal }: LocalModelOptions): Promise<string> {
  const source = join(projectRoot, 'libs/local-cluster/model-runtime');
  const digest = createHash('sha256')
    .update(readFileSync(join(source, 'package-lock.json')))
    .digest('hex');
  const target = join(
    machineCacheDir(),
    `model-runtime-${digest.slice(0, 12)}-${process.platform}-${process.arch}`,
  );
  if (existsSync(target)) return target;
  print(`installing the program for the local model into ${target}, once (about 500 MB)`);
  mkdirSync(machineCacheDir(), { recursive: true, mode: 0o755 });
  const work = mkdtempSync(`${target}-`);
  try {
    for (const file of ['package.json', 'package-lock.json'])
      copyFileSync(join(source, file), join(work, file));
    const options = [
      '--prefix',
      work,
      '--ignore-scripts',
      '--prefer-offline',
      '--no-audit',
      '--loglevel=error',
    ];
    const { code, stderr } = await run('npm', ['ci', ...options], { cwd: work, signal });
    signal?.throwIfAborted();
    if (code !== 0)
      throw new PgquorumError(
        'embedded_failed',
        `npm could not install the program for the local model: ${stderr.trim().split('\n').slice(0, 3).join(' ')}`,
      );
    // Another process may have installed it meanwhile.
    if (!existsSync(target)) renameSync(work, target);
    return target;
  } finally {
    rmSync(work, { recursive: true, force: true, maxRetries: 5 });
  }
}

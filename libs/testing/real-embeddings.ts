/**
 * Real texts with real embeddings, for tests and benchmarks. Random vectors have no structure, so they say little about
 * the recall of an index.
 *
 * The texts are paragraphs from the docstrings of Python's standard library, so they differ a little between versions
 * of Python. The model is downloaded on first use. Texts and embeddings are kept in the cache folder of the machine.
 */
import { createHash } from 'node:crypto';
import { existsSync, mkdirSync, readFileSync, renameSync } from 'node:fs';
import { join } from 'node:path';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';
import { waitForLock } from '#local-cluster/lock.ts';
import { run } from '#local-cluster/process.ts';
import { pythonWith } from './python-packages.ts';

export const embeddingModel = 'Xenova/all-MiniLM-L6-v2';
export const embeddingDimension = 384;

export interface RealText {
  /** What the docstring describes, and the number of the paragraph: `json.dumps#0`. */
  readonly id: string;
  /** For example `json.decoder`. */
  readonly module: string;
  readonly text: string;
}

export interface RealRow extends RealText {
  /** Normalized to length 1. */
  readonly embedding: number[];
}

export interface RealEmbeddings {
  readonly kind: 'available';
  /** All texts: about 9,000, without duplicates. They are shuffled, always into the same order. */
  readonly texts: readonly RealText[];
  /** The first `count` texts with their embeddings. The first call on a machine takes some seconds for each 1,000. */
  rows(count?: number): Promise<RealRow[]>;
  /** Embeds other texts, such as search queries. Each new list starts a process, so pass many texts at once. */
  embed(texts: readonly string[]): Promise<number[][]>;
}

const textsProgram = String.raw`
import ast, hashlib, json, pathlib, re, sys, sysconfig, warnings
warnings.simplefilter('ignore')
root = pathlib.Path(sysconfig.get_path('stdlib'))
left_out = {'site-packages', 'dist-packages', 'test', 'tests', 'idle_test', 'encodings'}

def docstrings(node, name):
    yield name, ast.get_docstring(node) or ''
    for child in node.body:
        if isinstance(child, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
            yield from docstrings(child, f'{name}.{child.name}')

rows, seen = {}, set()
for file in sorted(root.rglob('*.py')):
    parts = file.relative_to(root).with_suffix('').parts
    if left_out.intersection(parts): continue
    module = '.'.join(part for part in parts if part != '__init__')
    for name, docstring in docstrings(ast.parse(file.read_bytes()), module):
        for number, paragraph in enumerate(re.split(r'\n\s*\n', docstring)):
            text, id = ' '.join(paragraph.split()), f'{name}#{number}'
            if 50 <= len(text) <= 600 and text.isprintable() and '>>>' not in text and text not in seen:
                seen.add(text)
                rows.setdefault(id, {'id': id, 'module': module, 'text': text})
shuffled = sorted(rows.values(), key=lambda row: hashlib.sha256(row['id'].encode()).digest())
pathlib.Path(sys.argv[1]).write_text(json.dumps(shuffled))
`;

/** An embedding is the mean over the model tokens, as the model card says. Texts are embedded singly, unpadded. */
const embedProgram = `
import json, sys
import numpy, onnxruntime, tokenizers
from huggingface_hub import hf_hub_download, try_to_load_from_cache

def file(name):
    known = try_to_load_from_cache('${embeddingModel}', name)
    return known if isinstance(known, str) else hf_hub_download('${embeddingModel}', name)

tokenizer = tokenizers.Tokenizer.from_file(file('tokenizer.json'))
tokenizer.no_padding()
tokenizer.enable_truncation(256)
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
model = onnxruntime.InferenceSession(file('onnx/model.onnx'), options, providers=['CPUExecutionProvider'])
with open(sys.argv[1], 'wb') as out:
    for text in json.load(sys.stdin.buffer):
        ids = numpy.array([tokenizer.encode(text).ids], dtype=numpy.int64)
        inputs = {'input_ids': ids, 'attention_mask': numpy.ones_like(ids), 'token_type_ids': numpy.zeros_like(ids)}
        mean = model.run(None, inputs)[0][0].mean(axis=0)
        out.write((mean / numpy.linalg.norm(mean)).astype('<f4').tobytes())
`;

/**
 * Rows are embedded and cached in blocks of this size, so callers that want different numbers of rows share the cache.
 */
const blockRows = 500;
const programMsMax = 600_000;

export const embeddingPython = (): ReturnType<typeof pythonWith> =>
  pythonWith('embeddings', ['onnxruntime', 'tokenizers<0.23', 'huggingface_hub', 'numpy']);

/** Returns `unavailable` if the Python packages or the model cannot be downloaded. */
export async function realEmbeddings(): Promise<
  RealEmbeddings | { readonly kind: 'unavailable'; readonly reason: string }
> {
  const found = await embeddingPython();
  if (found.kind === 'unavailable') return found;
  const embed = async (texts: readonly string[]): Promise<number[][]> => {
    const bytes = await outputOf(found.python, embedProgram, JSON.stringify(texts));
    return texts.map((_text, row) =>
      Array.from({ length: embeddingDimension }, (_, at) =>
        bytes.readFloatLE(4 * (row * embeddingDimension + at)),
      ),
    );
  };
  try {
    await embed(['The first text downloads the model.']);
  } catch (cause) {
    return { kind: 'unavailable', reason: `${embeddingModel}: ${(cause as Error).message}` };
  }
  const texts = JSON.parse((await outputOf(found.python, textsProgram, '')).toString()) as RealText[];
  const rows = async (count = texts.length): Promise<RealRow[]> => {
    if (count > texts.length) throw new Error(`there are ${texts.length} real texts, not ${count}`);
    const all: RealRow[] = [];
    while (all.length < count) {
      const block = texts.slice(all.length, all.length + blockRows);
      const embeddings = await embed(block.map(({ text }) => text));
      all.push(...block.map((row, at) => ({ ...row, embedding: embeddings[at]! })));
    }
    return all.slice(0, count);
  };
  return { kind: 'available', texts, rows, embed };
}

const outputOf = async (python: string, program: string, input: string): Promise<Buffer> =>
  readFileSync(await outputFileOf(python, program, input));

/**
 * Runs a Python program, which writes to the file that its argument names, and returns the path of that output. The
 * output is cached, so the program runs only once for each input.
 */
export async function outputFileOf(python: string, program: string, input: string): Promise<string> {
  const folder = join(machineCacheDir(), 'real-embeddings');
  const file = join(folder, createHash('sha256').update(program).update(input).digest('hex').slice(0, 16));
  mkdirSync(folder, { recursive: true, mode: 0o755 });
  const lock = await waitForLock(`${file}.lock`, programMsMax);
  try {
    if (!existsSync(file)) {
      const ran = await run(python, ['-c', program, `${file}.new`], { input, timeoutMs: programMsMax });
      if (ran.code !== 0) throw new Error(ran.stderr.trim().split('\n').at(-1));
      renameSync(`${file}.new`, file);
    }
    return file;
  } finally {
    lock.release();
  }
}

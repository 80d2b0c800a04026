/**
 * The vectors and questions of the search benchmarks, and the order of the vectors for each question. Vectors and
 * questions are known by their numbers.
 *
 * - `real`: the embeddings of sentences.ts, as the model gives them.
 * - `blended`: millions of vectors that are not embeddings of any text. Each blends two real ones of one topic, and a
 *   rotation lifts it to 768 dimensions. That keeps all distances, but gives a binary code two bits for each real
 *   dimension. So codes rank these vectors better than those of a model with 768 dimensions.
 *
 * The questions are real embeddings of further sentences. None is part of a vector.
 */
import { readFileSync } from 'node:fs';
import { embeddingDimension } from '#testing/real-embeddings.ts';
import { embeddingFiles, pythonOutput } from './sentences.ts';

const realQuestions = 4000;
/** Ranking a million vectors takes long, so the blended corpus has fewer questions. */
const blendedQuestions = 1000;
const blendedDimension = 2 * embeddingDimension;
/** So many real embeddings are blended. */
const parts = 40_000;
/** So many vectors are in no row. Replaced rows get them. */
export const spareVectors = 6000;
/** A ranking holds about so many rows. Even of a hundredth of them, ten are nearly certain to remain. */
const rankedRows = 5000;

export interface Corpus {
  readonly dimension: number;
  /** For titles, after the number of rows. */
  readonly about: string;
  /** A copy, of length 1. Beyond the rows for which it was loaded, a real corpus repeats its vectors. */
  vector(vector: number): Float32Array;
  /** The questions repeat after the last one. */
  question(question: number): Float32Array;
  /** Ranks the vectors of so many rows, and the spare ones. */
  rank(rows: number): Promise<Ranking>;
}

export interface Ranking {
  readonly rows: number;
  /** Whether `nearestTo` returns all vectors, and not only the nearest. */
  readonly isComplete: boolean;
  /** By cosine, the nearest first. */
  nearestTo(question: number): Int32Array;
}

export const bytesOf = (vector: Float32Array): Buffer =>
  Buffer.from(vector.buffer, vector.byteOffset, vector.byteLength);

const floatsOf = (bytes: Buffer): Float32Array =>
  new Float32Array(bytes.buffer, bytes.byteOffset, bytes.length / 4);

const nth = (floats: Float32Array, dimension: number, place: number): Float32Array =>
  floats.subarray(place * dimension, (place + 1) * dimension);

/** The input of each program names its files, one on each line. */
const readFloats = String.raw`
import sys
import numpy
floats = numpy.concatenate([numpy.fromfile(file, '<f4') for file in sys.stdin.read().split('\n')])
`;

interface Ranked {
  readonly files: readonly string[];
  readonly questions: number;
  /** Python that defines `cosines(questions)`. It returns the cosines of these questions with so many vectors. */
  readonly cosinesProgram: (vectors: number) => string;
}

async function rank({ files, questions, cosinesProgram }: Ranked, rows: number): Promise<Ranking> {
  const vectors = spareVectors + rows;
  const depth = Math.min(vectors, Math.ceil((rankedRows * vectors) / rows));
  const program = `${readFloats}${cosinesProgram(vectors)}
with open(sys.argv[1], 'wb') as out:
    for some in numpy.array_split(numpy.arange(${questions}), ${questions} // 100):
        for row in cosines(some):
            nearest = numpy.argpartition(-row, ${depth - 1})[:${depth}]
            nearest[numpy.argsort(-row[nearest])].astype('<i4').tofile(out)
`;
  const bytes = readFileSync(await pythonOutput(program, files.join('\n')));
  const order = new Int32Array(bytes.buffer, bytes.byteOffset, bytes.length / 4);
  return {
    rows,
    isComplete: depth === vectors,
    nearestTo: (question) => order.subarray((question % questions) * depth).subarray(0, depth),
  };
}

export async function loadRealCorpus(rows: number): Promise<Corpus> {
  const dimension = embeddingDimension;
  const distinct = spareVectors + rows;
  const files = await embeddingFiles(realQuestions + distinct);
  const floats = floatsOf(Buffer.concat(files.map((file) => readFileSync(file))));
  const cosinesProgram = (vectors: number): string => `
real = floats.reshape(-1, ${dimension})
cosines = lambda questions: real[questions] @ real[${realQuestions}:][:${vectors}].T`;
  return {
    dimension,
    about: `real embeddings of ${dimension} dimensions`,
    vector: (vector) => nth(floats, dimension, realQuestions + (vector % distinct)).slice(),
    question: (question) => nth(floats, dimension, question % realQuestions),
    rank: (ranked) => rank({ files, questions: realQuestions, cosinesProgram }, ranked),
  };
}

/**
 * Writes the lifted questions, the lifted parts, and for each part the next one of its topic, in a circle. The sum of
 * two parts has the mean and the variance of their topic.
 */
const partsProgram = `${readFloats}
real = floats.reshape(-1, ${embeddingDimension})
asked, parts, following = real[:${blendedQuestions}], real[${blendedQuestions}:][:${parts}], numpy.arange(${parts})
centres = parts[:64]
for _ in range(8):
    topics = (parts @ centres.T / numpy.linalg.norm(centres, axis=1)).argmax(axis=1)
    members = [numpy.flatnonzero(topics == topic) for topic in numpy.unique(topics)]
    centres = numpy.array([parts[places].mean(axis=0) for places in members])
for centre, places in zip(centres, members):
    parts[places] = centre / 2 + (parts[places] - centre) * 0.5 ** 0.5
    following[places] = numpy.roll(places, 1)
noise = numpy.random.default_rng(7).normal(size=(${embeddingDimension}, ${blendedDimension}))
rotation = numpy.linalg.svd(noise, full_matrices=False)[2].astype('f4')
with open(sys.argv[1], 'wb') as out:
    for field in asked @ rotation, parts @ rotation, following:
        field.astype('<f4').tofile(out)
`;

/** Builds the vectors as `loadBlendedCorpus` does. The product of a sum with a question costs one addition. */
const blendedCosinesProgram = (vectors: number): string => `
asked, parts = numpy.split(floats[:-${parts}].reshape(-1, ${blendedDimension}), [${blendedQuestions}])
following = floats[-${parts}:].astype(int)
seconds = [following]
while len(seconds) * ${parts} < ${vectors}:
    seconds.append(following[seconds[-1]])
lengths = numpy.array([numpy.linalg.norm(parts + parts[second], axis=1) for second in seconds])
seconds = numpy.array(seconds)
def cosines(questions):
    for products in asked[questions] @ parts.T:
        yield ((products + products[seconds]) / lengths).ravel()[:${vectors}]`;

export async function loadBlendedCorpus(): Promise<Corpus> {
  const dimension = blendedDimension;
  const file = await pythonOutput(partsProgram, (await embeddingFiles(blendedQuestions + parts)).join('\n'));
  const floats = floatsOf(readFileSync(file));
  const following = floats.subarray(-parts);
  const vectorOf = (vector: number): Float32Array => {
    // Each time a first part comes again, its second part is one step further in their topic.
    let secondPart = vector % parts;
    for (let step = 0; step <= vector / parts; step += 1) secondPart = following[secondPart]!;
    const first = nth(floats, dimension, blendedQuestions + (vector % parts));
    const second = nth(floats, dimension, blendedQuestions + secondPart);
    const sum = new Float32Array(dimension);
    let squares = 0;
    for (let at = 0; at < dimension; at += 1) squares += (sum[at] = first[at]! + second[at]!) ** 2;
    const scale = 1 / Math.sqrt(squares);
    for (let at = 0; at < dimension; at += 1) sum[at]! *= scale;
    return sum;
  };
  return {
    dimension,
    about: `blended embeddings lifted to ${dimension} dimensions`,
    vector: vectorOf,
    question: (question) => nth(floats, dimension, question % blendedQuestions),
    rank: (rows) =>
      rank({ files: [file], questions: blendedQuestions, cosinesProgram: blendedCosinesProgram }, rows),
  };
}

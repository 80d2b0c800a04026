/**
 * The inner loops of a scan, in WebAssembly, which has instructions that count bits and that compare four numbers at
 * once. A kernel is compiled for one size of code, so that the loop over a code is unrolled. This file also defines how
 * a record and a query vector are laid out in memory.
 */
import compile from 'watr/compile';
import type { Metric } from '#core/tables/definition.ts';
import { codeBytes, marginDeviations, queryBits, type Codebook } from '#core/tables/vector-index.ts';
import type { QueryVector } from './query-vector.ts';

/** The offsets of the fields of a record, in bytes. store.ts says what the fields mean. */
export const field = {
  sources: 0,
  base: 4,
  scale: 8,
  next: 12,
  digest: 16,
  keyHash: 24,
  keyOffset: 28,
  keyBytes: 30,
  code: 32,
} as const;

export interface Layout {
  readonly kind: 'signs' | Exclude<Metric, 'cosine'>;
  /** The size of a code with its padding of zeros. */
  readonly bytes: number;
}

export function layoutOf(codebook: Codebook): Layout {
  const { metric } = codebook.vectors;
  // For vectors of length 1, the cost of l2 is the cosine distance.
  const whole = metric === 'cosine' ? 'l2' : metric;
  return {
    kind: codebook.centre === null ? whole : 'signs',
    bytes: 16 * Math.ceil(codeBytes(codebook) / 16),
  };
}

export const recordBytes = ({ bytes }: Layout): number => field.code + bytes;
export const hasBits = ({ kind }: Layout): boolean =>
  kind === 'signs' || kind === 'hamming' || kind === 'jaccard';

/** A query vector begins with these numbers. Its code is at the same offset as the code of a record. */
const factors = ['shift', 'weight', 'roughMost', 'roughStep', 'most', 'step'] as const;
/** The first test lets an entry pass if it misses the limit by at most this many standard deviations. */
const roughMargin = 2.3;

export function encodeQuery(query: QueryVector, { bytes }: Layout, dimension: number): Uint8Array {
  const parts = query.kind === 'whole' ? [query.code] : query.planes;
  const encoded = new Uint8Array(field.code + parts.length * bytes);
  for (const [at, { buffer, byteOffset, byteLength }] of parts.entries())
    encoded.set(new Uint8Array(buffer, byteOffset, byteLength), field.code + at * bytes);
  if (query.kind === 'whole') return encoded;
  const { shift, weight, step, signStep, signError } = query;
  const margin = marginDeviations * query.spread;
  const values = {
    shift,
    weight,
    roughMost: signStep * dimension + roughMargin * signError + margin,
    roughStep: 2 * signStep,
    most: (step * dimension * (2 ** queryBits - 1)) / 2 + margin,
    step,
  };
  new Float32Array(encoded.buffer).set(factors.map((name) => values[name]));
  return encoded;
}

export interface Kernel {
  /**
   * Reads `count` records from the address `at` on. For each that has a bit of `sources` and an estimate of at most
   * `limit`, writes the address and the estimate to `out`. Returns the end of what it wrote.
   */
  scan(query: number, at: number, count: number, sources: number, limit: number, out: number): number;
  /** Like `scan`, for the records whose addresses are at `list`. There must be at least one. */
  scanListed(query: number, list: number, count: number, sources: number, limit: number, out: number): number;
  /**
   * Sets a bit at `out` for each of `count` tags at `chunk` that is 0, or one of the `span` tags from `first` on. It
   * reads the tags in groups of sixteen, and keeps the bits that are set.
   */
  within(chunk: number, count: number, first: number, span: number, out: number): void;
  /** Returns the address of the record whose code is nearest to that of `record`. Writes the distance to `out`. */
  nearest(record: number, at: number, count: number, out: number): number;
}

/** Adds up `count` values on the stack. */
const sumOf = (count: number, add: string, summand: (at: number) => string): string =>
  Array.from({ length: count }, (_, at) => (at === 0 ? summand(at) : `${summand(at)} (${add})`)).join('\n');

/** The number of ones in `code <operation> plane of the query vector`, as an i32. */
function bitsWat({ bytes }: Layout, operation: 'xor' | 'and' | 'or', plane = 0): string {
  const word = (at: number): string => `(i64.popcnt (i64.${operation}
    (i64.load offset=${field.code + 8 * at} (local.get $at))
    (i64.load offset=${field.code + plane * bytes + 8 * at} (local.get $query))))`;
  return `(i32.wrap_i64 (block (result i64) ${sumOf(bytes / 8, 'i64.add', word)}))`;
}

/** The sum of `summand` over the numbers of the code and of the query vector, as an f32. */
function numbersWat({ bytes }: Layout, summand: (both: string) => string): string {
  const four = (at: number): string =>
    summand(
      ['$at', '$query'].map((of) => `(v128.load offset=${field.code + 16 * at} (local.get ${of}))`).join(' '),
    );
  return `(block (result f32) ${sumOf(bytes / 16, 'f32x4.add', four)} (local.set $four)
    ${sumOf(4, 'f32.add', (lane) => `(f32x4.extract_lane ${lane} (local.get $four))`)})`;
}

const float = (integer: string): string => `(f32.convert_i32_s ${integer})`;
const factor = (name: (typeof factors)[number]): string =>
  `(f32.load offset=${4 * factors.indexOf(name)} (local.get $query))`;
const ofRecord = (name: 'base' | 'scale'): string => `(f32.load offset=${field[name]} (local.get $at))`;
const squaresWat = (layout: Layout): string =>
  numbersWat(layout, (both) => `(f32x4.mul (local.tee $four (f32x4.sub ${both})) (local.get $four))`);

const signsEstimateWat = ([shift, weight, most, step]: readonly string[], bits: string): string =>
  `(f32.sub (f32.add ${shift} (f32.mul ${weight} ${ofRecord('base')}))
    (f32.mul ${ofRecord('scale')} (f32.sub ${most} (f32.mul ${step} ${float(bits)}))))`;

function signsWat(layout: Layout): string {
  const planes = Array.from({ length: queryBits }, (_, plane) => bitsWat(layout, 'xor', plane));
  const bits = planes.reduce((higher, lower) => `(i32.add (i32.shl ${higher} (i32.const 1)) ${lower})`);
  return signsEstimateWat((['shift', 'weight', 'most', 'step'] as const).map(factor), bits);
}

/**
 * The signs of the query vector alone rule out most records, so only the others are compared with all its planes.
 * The compiler would load the query vector anew for each record, so `before` copies it into locals.
 */
function roughTestWat(layout: Layout): { readonly before: string; readonly test: string } {
  if (layout.kind !== 'signs') return { before: '', test: '' };
  const names = ['shift', 'weight', 'roughMost', 'roughStep'] as const;
  const words = Array.from({ length: layout.bytes / 8 }, (_, at) => field.code + 8 * at);
  const word = (at: number): string =>
    `(i64.popcnt (i64.xor (i64.load offset=${words[at]} (local.get $at)) (local.get $word${words[at]})))`;
  const bits = `(i32.wrap_i64 (block (result i64) ${sumOf(words.length, 'i64.add', word)}))`;
  const before = [
    ...names.map((name) => `(local $${name} f32)`),
    ...words.map((offset) => `(local $word${offset} i64)`),
    ...names.map((name) => `(local.set $${name} ${factor(name)})`),
    ...words.map((offset) => `(local.set $word${offset} (i64.load offset=${offset} (local.get $query)))`),
  ];
  const estimate = signsEstimateWat(
    names.map((name) => `(local.get $${name})`),
    bits,
  );
  return { before: before.join('\n'), test: `(br_if $skip (f32.gt ${estimate} (local.get $limit)))` };
}

function estimateWat(layout: Layout): string {
  switch (layout.kind) {
    case 'signs':
      return signsWat(layout);
    case 'l2':
      return `(f32.add ${ofRecord('base')} (f32.mul (f32.const 0.5) ${squaresWat(layout)}))`;
    case 'inner-product':
      return `(f32.neg ${numbersWat(layout, (both) => `(f32x4.mul ${both})`)})`;
    case 'l1':
      return numbersWat(layout, (both) => `(f32x4.abs (f32x4.sub ${both}))`);
    case 'hamming':
      return float(bitsWat(layout, 'xor'));
    case 'jaccard':
      return `(f32.sub (f32.const 1)
        (f32.div ${float(bitsWat(layout, 'and'))} (f32.max (f32.const 1) ${float(bitsWat(layout, 'or'))})))`;
  }
}

/** A scan notes the candidates of a page this many bytes after `out`. */
const candidatesOffset = 4096;
const cacheLineBytes = 64;

const add = (local: string, bytes: number): string =>
  `(local.tee ${local} (i32.add (local.get ${local}) (i32.const ${bytes})))`;

/** Runs `body` with `$at` at each of the `$count` records that follow each other. There must be at least one. */
const eachRecordWat = (layout: Layout, body: string): string => `(loop $records
  (block $skip ${body})
  (drop ${add('$at', recordBytes(layout))})
  (br_if $records ${add('$count', -1)}))`;

/** Like `eachRecordWat`, for the records whose addresses are from `$list` to `$end`. */
const eachListedWat = (body: string): string => `(loop $records
  (local.set $at (i32.load (local.get $list)))
  (block $skip ${body})
  (br_if $records (i32.lt_u ${add('$list', 4)} (local.get $end))))`;

/**
 * One loop lists the candidates, and another estimates them. Each is a function of its own, so that it keeps its values
 * in registers.
 *
 * Scattered records are first only touched, so that the processor fetches many of them from memory at the same time.
 * The result of that is stored, or the compiler would remove the loop.
 */
function scansWat(layout: Layout): string {
  const size = recordBytes(layout);
  const lines = Math.min(3, Math.ceil((size - 16) / cacheLineBytes) + 1);
  const touch = (line: number): string =>
    `(i32.load offset=${Math.min(cacheLineBytes * line, size - 4)} (local.get $at))`;
  const touched = `(block (result i32) ${sumOf(lines, 'i32.add', touch)})`;
  const rough = roughTestWat(layout);
  const listCandidate = `${rough.test}
    (br_if $skip (i32.eqz (i32.and (i32.load offset=${field.sources} (local.get $at)) (local.get $sources))))
    (i32.store (local.get $to) (local.get $at))
    (drop ${add('$to', 4)})`;
  const candidates = `(i32.add (local.get $out) (i32.const ${candidatesOffset}))`;
  const choice = '(param $sources i32) (param $limit f32)';
  const estimateCandidates = (
    call: string,
    records: string,
  ): string => `(call $estimate (local.get $query) ${candidates}
    (call ${call} (local.get $query) ${records} (local.get $sources) (local.get $limit) ${candidates})
    (local.get $limit) (local.get $out))`;
  return `
    (func $touchListed (param $list i32) (param $end i32) (result i32) (local $at i32) (local $sum i32)
      ${eachListedWat(`(local.set $sum (i32.add (local.get $sum) ${touched}))`)}
      (local.get $sum))
    (func $choose (param $query i32) (param $at i32) (param $count i32) ${choice} (param $to i32) (result i32)
      ${rough.before}
      ${eachRecordWat(layout, listCandidate)}
      (local.get $to))
    (func $chooseListed (param $query i32) (param $list i32) (param $end i32) ${choice} (param $to i32) (result i32)
      (local $at i32)
      ${rough.before}
      ${eachListedWat(listCandidate)}
      (local.get $to))
    (func $estimate (param $query i32) (param $list i32) (param $end i32) (param $limit f32) (param $out i32)
      (result i32) (local $at i32) (local $value f32) (local $four v128)
      (if (i32.ne (local.get $list) (local.get $end)) (then ${eachListedWat(`
        (local.set $value ${estimateWat(layout)})
        (br_if $skip (i32.eqz (f32.le (local.get $value) (local.get $limit))))
        (i32.store (local.get $out) (local.get $at))
        (f32.store offset=4 (local.get $out) (local.get $value))
        (drop ${add('$out', 8)})`)}))
      (local.get $out))
    (func (export "scan") (param $query i32) (param $at i32) (param $count i32) ${choice} (param $out i32) (result i32)
      (if (i32.eqz (local.get $count)) (then (return (local.get $out))))
      ${estimateCandidates('$choose', '(local.get $at) (local.get $count)')})
    (func (export "scanListed") (param $query i32) (param $list i32) (param $count i32) ${choice} (param $out i32)
      (result i32) (local $end i32)
      (local.set $end (i32.add (local.get $list) (i32.shl (local.get $count) (i32.const 2))))
      (i32.store (local.get $out) (call $touchListed (local.get $list) (local.get $end)))
      ${estimateCandidates('$chooseListed', '(local.get $list) (local.get $end)')})`;
}

function withinWat(): string {
  const four = (at: number): string => `(v128.or
    (i32x4.eq (local.tee $tags (v128.load offset=${16 * at} (local.get $chunk))) (i32x4.splat (i32.const 0)))
    (i32x4.lt_u (i32x4.sub (local.get $tags) (i32x4.splat (local.get $first))) (i32x4.splat (local.get $span))))`;
  const eight = (at: number): string => `(i16x8.narrow_i32x4_s ${four(at)} ${four(at + 1)})`;
  return `(func (export "within") (param $chunk i32) (param $count i32) (param $first i32) (param $span i32)
    (param $out i32) (local $tags v128)
    (loop $groups
      (i32.store16 (local.get $out)
        (i32.or (i32.load16_u (local.get $out)) (i8x16.bitmask (i8x16.narrow_i16x8_s ${eight(0)} ${eight(2)}))))
      (local.set $chunk (i32.add (local.get $chunk) (i32.const 64)))
      (local.set $out (i32.add (local.get $out) (i32.const 2)))
      (br_if $groups (i32.gt_s (local.tee $count (i32.sub (local.get $count) (i32.const 16))) (i32.const 0)))))`;
}

function moduleWat(layout: Layout): string {
  const eachRecord = (body: string): string =>
    `(if (local.get $count) (then ${eachRecordWat(layout, body)}))`;
  return `(module (import "arena" "memory" (memory 1 65536 shared))
    ${scansWat(layout)}
    ${withinWat()}
    (func (export "nearest") (param $query i32) (param $at i32) (param $count i32) (param $out i32) (result i32)
      (local $value f32) (local $least f32) (local $best i32) (local $four v128)
      (local.set $least (f32.const inf))
      (local.set $best (local.get $at))
      ${eachRecord(`
        (local.set $value ${hasBits(layout) ? float(bitsWat(layout, 'xor')) : squaresWat(layout)})
        (br_if $skip (i32.eqz (f32.lt (local.get $value) (local.get $least))))
        (local.set $least (local.get $value))
        (local.set $best (local.get $at))`)}
      (f32.store (local.get $out) (local.get $least))
      (local.get $best)))`;
}

/** A compiled kernel, which can be sent to other threads. */
export type KernelModule = object;

export interface SharedMemory {
  readonly buffer: SharedArrayBuffer;
}

/** TypeScript declares this global only together with those of the browser. */
declare const WebAssembly: {
  readonly Memory: new (limits: { initial: number; maximum: number; shared: true }) => SharedMemory;
  readonly Module: new (bytes: Uint8Array) => KernelModule;
};

/** WebAssembly counts memory in units of 64 KiB, and can address less than 4 GiB. */
export function createMemory(bytes: number): SharedMemory {
  const size = Math.min(65_535, Math.ceil(bytes / 65_536));
  return new WebAssembly.Memory({ initial: size, maximum: size, shared: true });
}

export const compileKernel = (layout: Layout): KernelModule =>
  new WebAssembly.Module(compile(moduleWat(layout)));

/**
 * Finds the records with the lowest estimates. Each thread has one scanner. A scanner only reads the shared memory,
 * except for a scratch area of its own.
 *
 * This file imports only types, because each thread would need the memory for a copy of any other module.
 */
import type { FieldTest } from '../fields/narrowing.ts';
import type { Tags } from '../fields/values.ts';
import type { Kernel, KernelModule, Layout, SharedMemory } from './kernels.ts';

declare const WebAssembly: {
  readonly Instance: new (module: KernelModule, imports: object) => { readonly exports: Kernel };
};

export const kernelName = ({ kind, bytes }: Layout): string => `${kind} ${bytes}`;

/** The first half holds the query vector, the third quarter what a kernel returns for one page, and the last masks. */
export const scratchBytes = 32_768;

/** The number of all stages that a scan would have left out if it were no trial. */
export const lateStage = 0xff_ff;

/** A kernel gets so many scattered records at once. They fit into the processor's fastest cache. */
const scatteredAtOnce = 64;
/** A single record takes as long as so many that follow each other. */
export const scatteredCost = 3;

/** A mask has a bit for each record of a page. A test needs one for each of its levels. */
const maskWords = 16;
/** Tags are tested against each of so many ranges. With more, a binary search is faster. */
const rangesMax = 24;

/** Records of one codebook: whole pages, those of them that pass a test, or single `records` by their addresses. */
export type ScanPart = { readonly layout: Layout; readonly query: Uint8Array } & (
  Pages | TestedPages | { readonly records: Uint32Array }
);

export interface TestedPages extends Pick<Pages, 'runs'> {
  readonly recordBytes: number;
  /** A column is given as the addresses of its chunks (fields/column.ts), one for each run. */
  readonly test: FieldTest<Uint32Array>;
}

export interface Pages {
  /** Pairs of an address and a number of records, the most promising first. */
  readonly runs: Uint32Array;
  /** The positions in `runs` at which the stages end. */
  readonly stages: readonly number[];
}

export interface ScanGoal {
  /** How many records to return at most. */
  readonly count: number;
  /**
   * A scan leaves out the further stages when one has found at most `gainMax` of the `best` records so far. A trial
   * reads them nevertheless, and tells what it has found there.
   */
  readonly enough: { readonly best: number; readonly gainMax: number; readonly isTrial: boolean } | null;
}

export interface ScanTask extends ScanGoal {
  readonly parts: readonly ScanPart[];
  readonly sources: number;
}

/** The records that were found, the lowest estimate first. */
export interface Scanned {
  readonly addresses: Uint32Array;
  readonly estimates: Float32Array;
  /** For each record, the stage that has found it. */
  readonly stages: Uint16Array;
  /** The scan has left out some stages. */
  readonly isPartial: boolean;
  /** How many records it has read. */
  readonly compared: number;
}

export class Scanner {
  readonly #memory: SharedMemory;
  readonly #bytes: Uint8Array;
  readonly #words: Uint32Array;
  readonly #floats: Float32Array;
  readonly #query: number;
  readonly #out: number;
  /** The index of the first mask in `#words`. */
  readonly #masks: number;
  readonly #moduleOf: (layout: Layout) => KernelModule;
  readonly #kernels = new Map<string, Kernel>();

  constructor(memory: SharedMemory, scratch: number, moduleOf: (layout: Layout) => KernelModule) {
    this.#moduleOf = moduleOf;
    this.#memory = memory;
    this.#bytes = new Uint8Array(memory.buffer);
    this.#words = new Uint32Array(memory.buffer);
    this.#floats = new Float32Array(memory.buffer);
    this.#query = scratch;
    this.#out = scratch + scratchBytes / 2;
    this.#masks = (scratch + (3 * scratchBytes) / 4) >> 2;
  }

  scan({ parts, sources, count, enough }: ScanTask): Scanned {
    const best = new Best(count);
    const out = this.#out;
    let stage = 0;
    let isLate = false;
    let isPartial = false;
    let compared = 0;
    const collect = (written: number): void => {
      for (let at = out >> 2; at < written >> 2; at += 2)
        best.add(this.#words[at]!, this.#floats[at + 1]!, isLate ? lateStage : stage);
    };
    for (const part of parts) {
      const kernel = this.#kernel(part.layout);
      this.#bytes.set(part.query, this.#query);
      isLate = false;
      if ('test' in part) {
        const isWide = this.sharePassing(part, 128) * scatteredCost > 1;
        compared += isWide
          ? this.#scanAndTest(kernel, part, sources, best)
          : this.#testAndScan(kernel, part, sources, best);
        continue;
      }
      if ('records' in part) {
        const list = out + 8 * scatteredAtOnce;
        for (let at = 0; at < part.records.length; at += scatteredAtOnce) {
          const records = part.records.subarray(at, at + scatteredAtOnce);
          this.#words.set(records, list >> 2);
          collect(kernel.scanListed(this.#query, list, records.length, sources, best.limit, out));
        }
        compared += part.records.length;
        continue;
      }
      const { runs, stages } = part;
      let run = 0;
      for (const end of stages) {
        stage += 1;
        for (; run < end; run += 2) {
          collect(kernel.scan(this.#query, runs[run]!, runs[run + 1]!, sources, best.limit, out));
          compared += runs[run + 1]!;
        }
        const mayStop = enough !== null && !isLate && end !== stages[0] && end !== runs.length;
        if (!mayStop || best.gainOf(stage, enough.best) > enough.gainMax) continue;
        if (!enough.isTrial) break;
        isLate = true;
      }
      isPartial ||= run < runs.length;
    }
    return { ...best.sorted(), isPartial, compared };
  }

  /** Estimates from so many records which share of all passes the test. */
  sharePassing({ runs, test }: TestedPages, samples: number): number {
    let passing = 0;
    for (let sample = 0; sample < samples; sample += 1) {
      const run = Math.floor((sample * runs.length) / 2 / samples);
      if (this.#passes(test, run, (sample * 7919) % runs[2 * run + 1]!)) passing += 1;
    }
    return passing / samples;
  }

  /** Scans all records, and tests only those that would be among the best. Returns how many it has read. */
  #scanAndTest(
    kernel: Kernel,
    { runs, test, recordBytes }: TestedPages,
    sources: number,
    best: Best,
  ): number {
    let compared = 0;
    for (let run = 0; run < runs.length; run += 2) {
      const page = runs[run]!;
      const written = kernel.scan(this.#query, page, runs[run + 1]!, sources, best.limit, this.#out);
      for (let at = this.#out >> 2; at < written >> 2; at += 2)
        if (this.#passes(test, run >> 1, (this.#words[at]! - page) / recordBytes))
          best.add(this.#words[at]!, this.#floats[at + 1]!, 0);
      compared += runs[run + 1]!;
    }
    return compared;
  }

  /** Tests all records, and scans those that pass. Returns their number. */
  #testAndScan(
    kernel: Kernel,
    { runs, test, recordBytes }: TestedPages,
    sources: number,
    best: Best,
  ): number {
    const words = this.#words;
    const list = this.#out + 8 * scatteredAtOnce;
    let listed = 0;
    let compared = 0;
    const scanListed = (): void => {
      const written = kernel.scanListed(this.#query, list, listed, sources, best.limit, this.#out);
      for (let at = this.#out >> 2; at < written >> 2; at += 2)
        best.add(words[at]!, this.#floats[at + 1]!, 0);
      compared += listed;
      listed = 0;
    };
    for (let run = 0; run < runs.length; run += 2) {
      const count = runs[run + 1]!;
      this.#fillMask(kernel, test, { run: run >> 1, count }, this.#masks);
      for (let first = 0; first < count; first += 32) {
        let bits = words[this.#masks + (first >> 5)]! & (count - first < 32 ? ~(-1 << (count - first)) : -1);
        for (; bits !== 0; bits &= bits - 1) {
          words[(list >> 2) + listed++] = runs[run]! + (first + 31 - Math.clz32(bits & -bits)) * recordBytes;
          if (listed === scatteredAtOnce) scanListed();
        }
      }
    }
    if (listed > 0) scanListed();
    return compared;
  }

  /** Tests the record at this place of a run. */
  #passes(test: FieldTest<Uint32Array>, run: number, place: number): boolean {
    if (test.kind === 'tags') {
      const chunk = test.column[run]!;
      return chunk === 0 || passes(this.#words[(chunk >>> 2) + place]!, test.tags);
    }
    const partPasses = (part: FieldTest<Uint32Array>): boolean => this.#passes(part, run, place);
    return test.kind === 'and' ? test.parts.every(partPasses) : test.parts.some(partPasses);
  }

  /** Sets the bits of the records of one run that pass the test. It may overwrite the later masks. */
  #fillMask(
    kernel: Kernel,
    test: FieldTest<Uint32Array>,
    page: { readonly run: number; readonly count: number },
    mask: number,
  ): void {
    const words = this.#words;
    const { run, count } = page;
    const end = mask + ((count + 31) >> 5);
    if (test.kind !== 'tags') {
      this.#fillMask(kernel, test.parts[0]!, page, mask);
      for (let part = 1; part < test.parts.length; part += 1) {
        this.#fillMask(kernel, test.parts[part]!, page, mask + maskWords);
        for (let at = mask; at < end; at += 1)
          if (test.kind === 'and') words[at]! &= words[at + maskWords]!;
          else words[at]! |= words[at + maskWords]!;
      }
      return;
    }
    const { tags } = test;
    const chunk = test.column[run]!;
    for (let at = mask; at < end; at += 1) words[at] = chunk === 0 ? -1 : 0;
    if (chunk === 0) return;
    if (tags.length === 0) kernel.within(chunk, count, 0, 0, 4 * mask);
    else if (tags.length <= 2 * rangesMax)
      for (let at = 0; at < tags.length; at += 2)
        kernel.within(chunk, count, tags[at]! | 0, (tags[at + 1]! - tags[at]!) | 0, 4 * mask);
    else
      for (let at = 0; at < count; at += 1)
        if (passes(words[(chunk >>> 2) + at]!, tags)) words[mask + (at >> 5)]! |= 1 << (at & 31);
  }

  /** Returns the address of the record in `runs` whose code is nearest to that of `record`. */
  nearest(layout: Layout, record: Uint8Array, runs: Uint32Array): number {
    const kernel = this.#kernel(layout);
    this.#bytes.set(record, this.#query);
    let nearest = runs[0]!;
    let least = Infinity;
    for (let run = 0; run < runs.length; run += 2) {
      const address = kernel.nearest(this.#query, runs[run]!, runs[run + 1]!, this.#out) >>> 0;
      const distance = this.#floats[this.#out >> 2]!;
      if (distance >= least) continue;
      nearest = address;
      least = distance;
    }
    return nearest;
  }

  #kernel(layout: Layout): Kernel {
    const name = kernelName(layout);
    let kernel = this.#kernels.get(name);
    if (kernel === undefined) {
      kernel = new WebAssembly.Instance(this.#moduleOf(layout), { arena: { memory: this.#memory } }).exports;
      this.#kernels.set(name, kernel);
    }
    return kernel;
  }
}

/** A tag is in a range if an odd number of bounds is not above it. The unknown tag passes too. */
function passes(tag: number, tags: Tags): boolean {
  let low = 0;
  for (let high = tags.length; low < high;) {
    const middle = (low + high) >> 1;
    if (tags[middle]! <= tag) low = middle + 1;
    else high = middle;
  }
  return low % 2 === 1 || tag === 0;
}

/** The records with the lowest estimates so far, as a heap with the worst of them at the top. */
class Best {
  /** A record with a higher estimate cannot be among the best. */
  limit = Infinity;
  readonly #addresses: Uint32Array;
  readonly #estimates: Float32Array;
  readonly #stages: Uint16Array;
  #size = 0;

  constructor(count: number) {
    this.#addresses = new Uint32Array(count);
    this.#estimates = new Float32Array(count);
    this.#stages = new Uint16Array(count);
  }

  add(address: number, estimate: number, stage: number): void {
    const estimates = this.#estimates;
    const isFull = this.#size === estimates.length;
    if (isFull && estimate >= estimates[0]!) return;
    this.#set(isFull ? this.#sink(estimate) : this.#rise(estimate), address, estimate, stage);
    if (this.#size === estimates.length) this.limit = estimates[0]!;
  }

  /** How many of the `best` records this stage has found. Infinite while more records are wanted. */
  gainOf(stage: number, best: number): number {
    if (this.#size < this.#estimates.length) return Infinity;
    const limit = this.#estimates.toSorted()[Math.min(best, this.#size) - 1]!;
    return this.#stages.filter((foundIn, at) => foundIn === stage && this.#estimates[at]! <= limit).length;
  }

  /** Sorts in place, which ends the use of the heap. */
  sorted(): Pick<Scanned, 'addresses' | 'estimates' | 'stages'> {
    const addresses = this.#addresses.subarray(0, this.#size);
    const estimates = this.#estimates.subarray(0, this.#size);
    const stages = this.#stages.subarray(0, this.#size);
    while (this.#size > 1) {
      const last = --this.#size;
      const address = addresses[last]!;
      const estimate = estimates[last]!;
      const stage = stages[last]!;
      this.#move(0, last);
      this.#set(this.#sink(estimate), address, estimate, stage);
    }
    return { addresses, estimates, stages };
  }

  /** Makes room for one more record, and returns its place. */
  #rise(estimate: number): number {
    let place = this.#size++;
    for (; place > 0 && this.#estimates[(place - 1) >> 1]! < estimate; place = (place - 1) >> 1)
      this.#move((place - 1) >> 1, place);
    return place;
  }

  /** Drops the worst record, and returns the place for a new one. */
  #sink(estimate: number): number {
    const estimates = this.#estimates;
    let place = 0;
    for (let child = 1; child < this.#size; child = 2 * place + 1) {
      if (child + 1 < this.#size && estimates[child + 1]! > estimates[child]!) child += 1;
      if (estimates[child]! <= estimate) break;
      this.#move(child, place);
      place = child;
    }
    return place;
  }

  #move(from: number, to: number): void {
    this.#set(to, this.#addresses[from]!, this.#estimates[from]!, this.#stages[from]!);
  }

  #set(place: number, address: number, estimate: number, stage: number): void {
    this.#addresses[place] = address;
    this.#estimates[place] = estimate;
    this.#stages[place] = stage;
  }
}

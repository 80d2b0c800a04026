/**
 * Gives the processes of a test their own wall clock. A preloaded library adds an offset to the time, and the test can
 * change the offset while the processes run. Timers and the monotonic clock stay real, as they do when an administrator
 * or NTP steps the clock of a machine.
 *
 * The offset is in a mapped file, because Postgres also asks for the time in signal handlers. libfaketime opens its
 * file there, which crashes a busy server.
 */
import { spawnSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { chmodSync, existsSync, mkdirSync, mkdtempSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';

/** The file has two slots for the offset, and then the index of the valid one. So nobody reads half of an offset. */
const source = `
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static int (*real_gettime)(clockid_t, struct timespec *);
static const volatile long long *shared;

__attribute__((constructor)) static void map_offset(void) {
  int file = open(getenv("FAKE_CLOCK_FILE"), O_RDONLY);
  void *mapped = mmap(NULL, 3 * sizeof *shared, PROT_READ, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED) abort();
  close(file);
  shared = mapped;
  real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  if (!real_gettime) return syscall(SYS_clock_gettime, clock, now);
  int result = real_gettime(clock, now);
  if (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE) return result;
  long long ns = now->tv_sec * 1000000000LL + now->tv_nsec + shared[shared[2]];
  *now = (struct timespec){ns / 1000000000, ns % 1000000000};
  return result;
}

int gettimeofday(struct timeval *result, void *zone) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  TIMESPEC_TO_TIMEVAL(result, &now);
  return 0;
}

time_t time(time_t *result) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  return result ? (*result = now.tv_sec) : now.tv_sec;
}`;

/** Returns the path of the library, or why it is missing. The first call on a machine compiles it. */
export function findFakeClock(): { readonly library: string } | { readonly missing: string } {
  if (process.platform !== 'linux') return { missing: 'clocks can be set on Linux only' };
  const digest = createHash('sha256').update(source).digest('hex').slice(0, 16);
  const library = join(machineCacheDir(), `fake-clock-${digest}.so`);
  if (existsSync(library)) return { library };
  mkdirSync(machineCacheDir(), { recursive: true, mode: 0o755 });
  const output = `${library}.${process.pid}`;
  const compiled = spawnSync('cc', ['-shared', '-fPIC', '-O', '-o', output, '-xc', '-', '-ldl'], {
    input: source,
  });
  if (compiled.error)
    return { missing: 'no C compiler is installed (Debian: apt-get install gcc libc6-dev)' };
  if (compiled.status !== 0)
    throw new Error(`the fake clock does not compile: ${compiled.stderr.toString()}`);
  chmodSync(output, 0o755);
  renameSync(output, library);
  return { library };
}

export class FakeClock implements Disposable {
  readonly #folder: string;
  readonly #library: string;
  readonly #shared = new BigInt64Array(3);

  constructor(library: string) {
    this.#library = library;
    this.#folder = mkdtempSync(join(tmpdir(), 'pgquorum-clock-'));
    chmodSync(this.#folder, 0o755); // the account that runs Postgres must read this folder
    writeFileSync(this.#file, this.#shared, { mode: 0o644 });
  }

  /** Sets how far the clock is ahead. A negative offset sets it behind. */
  set(offsetSeconds: number): void {
    const unused = 1n - this.#shared[2]!;
    this.#write(Number(unused), BigInt(Math.round(offsetSeconds * 1e9)));
    this.#write(2, unused);
  }

  #write(index: number, value: bigint): void {
    this.#shared[index] = value;
    writeFileSync(this.#file, this.#shared, { flag: 'r+' });
  }

  get #file(): string {
    return join(this.#folder, 'offset');
  }

  /** Variables for the environment of a process. */
  get environment(): Readonly<Record<string, string>> {
    return { LD_PRELOAD: this.#library, FAKE_CLOCK_FILE: this.#file };
  }

  [Symbol.dispose](): void {
    rmSync(this.#folder, { recursive: true, force: true });
  }
}

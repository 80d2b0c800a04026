/**
 * Gives the server of a test its own wall clock. libfaketime answers when Postgres asks for the time, with an offset
 * that the test can change while the server runs. Timers and the monotonic clock stay real, as they do when an
 * administrator or NTP changes the clock of a machine.
 *
 * libfaketime reads the file with the offset also inside signal handlers. That can crash a server that has many
 * timeouts.
 */
import { existsSync, mkdtempSync, readdirSync, renameSync, rmSync, writeFileSync, chmodSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

/** Returns the path of the library, or why it is missing. */
export function findFakeClock(): { readonly library: string } | { readonly missing: string } {
  if (process.platform !== 'linux') return { missing: 'libfaketime is used on Linux only' };
  const folders = existsSync('/usr/lib') ? readdirSync('/usr/lib') : [];
  const paths = ['', ...folders].map((folder) => join('/usr/lib', folder, 'faketime/libfaketime.so.1'));
  const library = paths.find((path) => existsSync(path));
  return library === undefined
    ? { missing: 'libfaketime is not installed (Debian: apt-get install faketime)' }
    : { library };
}

export class FakeClock implements Disposable {
  readonly #folder: string;
  readonly #library: string;

  constructor(library: string) {
    this.#library = library;
    this.#folder = mkdtempSync(join(tmpdir(), 'pgquorum-clock-'));
    chmodSync(this.#folder, 0o755); // the account that runs Postgres must read this folder
    this.set(0);
  }

  /** Sets how far the clock is ahead. A negative offset sets it behind. */
  set(offsetSeconds: number): void {
    // The file is renamed into place, so that a server never reads a part of it.
    const next = join(this.#folder, 'next');
    writeFileSync(next, `${offsetSeconds < 0 ? '' : '+'}${offsetSeconds}\n`, { mode: 0o644 });
    renameSync(next, this.#file);
  }

  get #file(): string {
    return join(this.#folder, 'offset');
  }

  /** Variables for the environment of the server. */
  get environment(): Readonly<Record<string, string>> {
    return {
      LD_PRELOAD: this.#library,
      FAKETIME_TIMESTAMP_FILE: this.#file,
      FAKETIME_NO_CACHE: '1',
      FAKETIME_DONT_FAKE_MONOTONIC: '1',
      DONT_FAKE_MONOTONIC: '1',
    };
  }

  [Symbol.dispose](): void {
    rmSync(this.#folder, { recursive: true, force: true });
  }
}

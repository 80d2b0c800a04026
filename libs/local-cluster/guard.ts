/**
 * Makes sure that no test and no trial restore leaves a Postgres server behind, even if its process was killed. A small
 * shell script outlives that process, stops the servers, and removes their data folders. The script notices the end of
 * the process when a pipe closes, or by polling its pid.
 */
import { spawn, type ChildProcess } from 'node:child_process';

/**
 * Shell code that ends the servers, and then removes the parent folder of each data folder. Its arguments are pairs of
 * a server's process id and data folder.
 */
const reap = `
n=$#; i=0
while [ $i -lt $n ]; do kill -QUIT "$1" 2>/dev/null; set -- "$@" "$1" "$2"; shift 2; i=$((i+2)); done
while [ $# -gt 0 ]; do
  n=0
  while kill -0 "$1" 2>/dev/null && [ $n -lt 50 ]; do sleep 0.1; n=$((n+1)); done
  rm -rf "$(dirname "$2")"
  rmdir "$(dirname "$(dirname "$2")")" 2>/dev/null
  shift 2
done`;

const byPipe = `
trap '' INT TERM HUP
while IFS= read -r line; do
  pid=\${line#?}; pid=\${pid%% *}
  case $line in
    +*) set -- "$@" "$pid" "\${line#* }" ;;
    -*) n=$#; while [ $n -gt 0 ]; do p=$1; d=$2; shift 2
      [ "$p" = "$pid" ] || set -- "$@" "$p" "$d"; n=$((n-2)); done ;;
  esac
done
${reap}`;

const byWatching = `
trap '' INT TERM HUP
owner=$1; shift
while kill -0 "$owner" 2>/dev/null && ! grep -qs '^State:[[:space:]]*Z' "/proc/$owner/status"; do sleep 2; done
${reap}`;

/** Guards the servers of this process, each from its start to its end. */
export class Guard {
  #shell: ChildProcess | undefined;
  readonly #pids = new Set<number>();

  add(pid: number, dataDir: string): void {
    if (this.#shell === undefined) {
      this.#shell = spawn('sh', ['-c', byPipe], { stdio: ['pipe', 'ignore', 'ignore'], detached: true });
      this.#shell.unref();
      (this.#shell.stdin as unknown as { unref(): void }).unref();
    }
    this.#pids.add(pid);
    this.#shell.stdin?.write(`+${pid} ${dataDir}\n`);
  }

  remove(pid: number): void {
    if (!this.#pids.delete(pid)) return;
    this.#shell?.stdin?.write(`-${pid} \n`);
    if (this.#pids.size > 0) return;
    this.#shell?.stdin?.end();
    this.#shell = undefined;
  }
}

/** Guards a server until the process `owner` ends. */
export function guardWhileAlive(options: { owner: number; pid: number; dataDir: string }): void {
  spawn('sh', ['-c', byWatching, 'sh', String(options.owner), String(options.pid), options.dataDir], {
    stdio: 'ignore',
    detached: true,
  }).unref();
}

/**
 * The option `--for-tests` of `pgquorum up`. The fixtures for users' tests run that command, in TypeScript and in
 * Python, with and without Docker. They read its one line of JSON, and do everything else through the API and SQL.
 */
import { fstatSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import type { Settings } from '#core/platform/config/settings.ts';
import { randomId } from '#core/platform/runtime.ts';
import type { DataFolder } from '#local-cluster/data-folder.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import type { ZoneListener } from '#local-cluster/links.ts';
import type { ClusterFile } from '#host/cli/cluster-file.ts';

export interface TestOptions {
  readonly forwardFrom: number | undefined;
  /** The listeners of a broker that `up` does not run itself. */
  readonly zoneListeners: readonly ZoneListener[];
}

export const settingsForTests = (settings: Settings): Settings => ({
  ...settings,
  host: '127.0.0.1',
  dataDir: join(tmpdir(), `pgquorum-${randomId()}`),
  httpPort: 0,
  grpcPort: 0,
  sqlPort: 0,
  roundTripMs: settings.roundTripMs ?? '0',
});

export function removeFolder({ root, serverFolder }: DataFolder): void {
  for (const folder of [serverFolder, root]) rmSync(folder, { recursive: true, force: true });
}

/**
 * Calls `stop` when the pipe on the standard input closes, which also happens if the test is killed. A container has no
 * such pipe. Returns a function that stops watching.
 */
export function stopWithInput(stop: () => void): () => void {
  const input = fstatSync(0);
  if (!input.isFIFO() && !input.isSocket()) return () => undefined;
  process.stdin.once('end', stop).resume();
  return () => void process.stdin.off('end', stop).destroy();
}

/**
 * Forwards consecutive ports of all addresses to HTTP, gRPC, SQL and each node. These listen on loopback, which cannot
 * be reached from outside a container.
 */
export async function forwardPorts(
  { http, grpc, sql, nodes }: ClusterFile,
  firstPort: number | undefined,
): Promise<AsyncDisposable | undefined> {
  if (firstPort === undefined) return undefined;
  await using stack = new AsyncDisposableStack();
  for (const [at, url] of [http, `grpc://${grpc}`, sql!, ...nodes.map((node) => node.url)].entries()) {
    const { hostname: host, port } = new URL(url);
    stack.use(await FaultProxy.before({ host, port: Number(port) }, firstPort + at, '0.0.0.0'));
  }
  return stack.move();
}

/** Three Weaviate servers on loopback: https://docs.weaviate.io/deploy/configuration/env-vars */
import { mkdtempSync, rmSync } from 'node:fs';
import { connect } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { until } from '#core/platform/loops.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import { processCpuMs } from './cpu.ts';

const places = [0, 1, 2];
const readyWithinMs = 120_000;

/** Weaviate derives some ports of its peers from others, so they are fixed. */
function portsOf(place: number) {
  const first = 17_100 + 10 * place;
  return { gossip: first, raft: first + 2, http: first + 4, grpc: first + 5, profiling: first + 6 };
}

const nameOf = (place: number): string => `node${place + 1}`;

function settingsOf(place: number, folder: string): Record<string, string> {
  const { gossip, raft, grpc, profiling } = portsOf(place);
  return {
    PATH: process.env['PATH'] ?? '',
    HOME: folder,
    PERSISTENCE_DATA_PATH: join(folder, 'data'),
    ASYNC_INDEXING: 'true',
    INDEX_RANGEABLE_IN_MEMORY: 'true',
    DISABLE_TELEMETRY: 'true',
    AUTHENTICATION_ANONYMOUS_ACCESS_ENABLED: 'true',
    DEFAULT_VECTORIZER_MODULE: 'none',
    DISK_USE_READONLY_PERCENTAGE: '99',
    GRPC_PORT: String(grpc),
    GO_PROFILING_PORT: String(profiling),
    CLUSTER_HOSTNAME: nameOf(place),
    CLUSTER_IN_LOCALHOST: 'true',
    CLUSTER_ADVERTISE_ADDR: '127.0.0.1',
    CLUSTER_GOSSIP_BIND_PORT: String(gossip),
    CLUSTER_DATA_BIND_PORT: String(gossip + 1),
    ...(place === 0 ? {} : { CLUSTER_JOIN: `127.0.0.1:${portsOf(0).gossip}` }),
    RAFT_PORT: String(raft),
    RAFT_INTERNAL_RPC_PORT: String(raft + 1),
    RAFT_JOIN: places.map((peer) => `${nameOf(peer)}:${portsOf(peer).raft}`).join(),
    RAFT_BOOTSTRAP_EXPECT: String(places.length),
  };
}

const listens = (port: number): Promise<boolean> =>
  new Promise((resolve) => {
    const socket = connect(port, '127.0.0.1');
    socket.once('error', () => resolve(false));
    socket.once('connect', () => {
      socket.destroy();
      resolve(true);
    });
  });

const isReady = async (port: number): Promise<boolean> =>
  (await listens(port)) && (await fetch(`http://127.0.0.1:${port}/v1/.well-known/ready`)).ok;

async function awaitServer(server: GuardedServer, check: () => Promise<boolean>): Promise<void> {
  const isOver = async (): Promise<boolean> => !server.running() || check();
  if (!(await until(isOver, { everyMs: 200, withinMs: readyWithinMs })) || !server.running())
    throw new Error(`Weaviate is not ready:\n${server.log().slice(-3000)}`);
}

export interface WeaviateCluster extends AsyncDisposable {
  /** The HTTP port of the first server. */
  readonly port: number;
  readonly grpcPort: number;
  cpuMs(): number;
}

export async function startWeaviateCluster(program: string): Promise<WeaviateCluster> {
  await using stack = new AsyncDisposableStack();
  const root = mkdtempSync(join(tmpdir(), 'pgquorum-weaviate-'));
  stack.defer(() => rmSync(root, { recursive: true, force: true }));
  const servers: GuardedServer[] = [];
  for (const place of places) {
    const { gossip, http } = portsOf(place);
    // A server of the last run keeps its ports for a moment after it was killed.
    const isFree = async (): Promise<boolean> => !(await listens(gossip));
    if (!(await until(isFree, { everyMs: 100, withinMs: 10_000 })))
      throw new Error(`port ${gossip} is in use: stop the other Weaviate`);
    const folder = join(root, nameOf(place));
    const args = ['--host', '127.0.0.1', '--port', String(http), '--scheme', 'http'];
    const server = await startGuarded({ folder, command: program, args, env: settingsOf(place, folder) });
    stack.defer(async () => void (await server.end('SIGKILL', 10_000)));
    servers.push(server);
    // A server that finds nobody to join ends.
    await awaitServer(server, () => listens(gossip));
  }
  for (const [place, server] of servers.entries())
    await awaitServer(server, () => isReady(portsOf(place).http));
  const owned = stack.move();
  return {
    port: portsOf(0).http,
    grpcPort: portsOf(0).grpc,
    cpuMs: () => servers.reduce((sum, { identity }) => sum + processCpuMs(identity.pid), 0),
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  };
}

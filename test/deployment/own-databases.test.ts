/** Runs the command with existing databases: `pgquorum up` with PGQUORUM_NODES, and `pgquorum migrate`. */
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { createServer, type AddressInfo, type Server } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { Guard } from '#local-cluster/guard.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { AppProcess, cleanEnvironment } from '../harness/processes.ts';

const settings = ({ nodes, cluster }: FreshNodes): Record<string, string> => ({
  PGQUORUM_NODES: JSON.stringify(nodes.map(({ name, url, zone }) => ({ name, url, zone }))),
  PGQUORUM_CLUSTER: cluster,
});

async function someoneElse(): Promise<{ server: Server; port: number }> {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  return { server, port: (server.address() as AddressInfo).port };
}

test('up starts in front of them, on free ports, and stops when told to, even while it waits for them', async () => {
  await using fresh = await freshNodes({ count: 2, bare: true });
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-own-'));
  const http = await someoneElse();
  const grpc = await someoneElse();
  const logFile = join(folder, 'said');
  const said = () => readFileSync(logFile, 'utf8');
  const env = {
    ...settings(fresh),
    PGQUORUM_DATA_DIR: join(folder, 'data'),
    // With `one`, the gateway writes to one node and a replicator copies the row to the other.
    PGQUORUM_CONSISTENCY_LEVEL: 'one',
    PGQUORUM_HTTP_PORT: String(http.port),
    PGQUORUM_GRPC_PORT: String(grpc.port),
  };
  const up = new AppProcess('cli', env, logFile);
  const guard = new Guard();
  const start = () => {
    up.start();
    guard.add(up.pid!, join(folder, 'data'));
  };
  const stop = async () => {
    const pid = up.pid!;
    const code = await up.kill('SIGTERM');
    guard.remove(pid);
    return code;
  };
  await query(fresh.nodes[0]!, `begin; create table theirs (); prepare transaction 'forgotten'`);
  start();
  try {
    await eventually('it says what it waits for', () => {
      up.checkRunning();
      return /^node n\d: .+ the prepared transaction 'forgotten' in database .+_n1 is/m.test(said());
    });
    expect(await stop()).toBe(0);
    await query(fresh.nodes[0]!, `commit prepared 'forgotten'`);
    start();
    const ready = await eventually('it is ready', () => {
      up.checkRunning();
      return /^pgquorum ready: console (\S+)\/ HTTP \1 gRPC (\S+)$/m.exec(said());
    });
    expect(said()).toContain(`port ${http.port} is in use: HTTP listens on port ${new URL(ready[1]!).port}`);
    expect(said()).toContain(`port ${grpc.port} is in use: gRPC listens on port ${ready[2]!.split(':')[1]}`);
    const send = async (method: string, path: string, body: object): Promise<number> => {
      const headers = { 'content-type': 'application/json' };
      return (await fetch(`${ready[1]}${path}`, { method, headers, body: JSON.stringify(body) })).status;
    };
    expect(await send('PUT', '/v1/collections/docs', { dimension: 3 })).toBe(201);
    const written = { vectors: [{ id: 'k', embedding: [1, 2, 3] }] };
    expect(await send('POST', '/v1/collections/docs/vectors', written)).toBe(200);
    for (const node of fresh.nodes)
      await eventually(
        `${node.name} has it`,
        async () => (await query(node, 'select from docs')).length === 1,
      );
    expect(await stop()).toBe(0);
    expect(said()).not.toContain('was killed');
  } finally {
    await stop();
    for (const { server } of [http, grpc]) server.close();
    rmSync(folder, { recursive: true });
  }
});

test('up starts a replicator for a witness that is added, and stops it when the witness is removed', async () => {
  await using fresh = await freshNodes({ count: 3 });
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-own-'));
  const data = join(folder, 'data');
  const ports = { PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0' };
  const env = {
    ...settings({ ...fresh, nodes: fresh.nodes.slice(0, 2) }),
    ...ports,
    PGQUORUM_DATA_DIR: data,
  };
  const up = new AppProcess('cli', env, join(folder, 'said'));
  const guard = new Guard();
  up.start();
  const pid = up.pid!;
  guard.add(pid, data);
  try {
    const [, url] = await eventually('it is ready', () =>
      /^pgquorum ready: .* HTTP (\S+)/m.exec(readFileSync(join(folder, 'said'), 'utf8')),
    );
    const { cluster } = new PgquorumClient({ url: url! });
    await cluster.addWitness({ name: 'w', url: fresh.nodes[2]!.url });
    await eventually('the witness is served', async () => {
      const log = readFileSync(join(data, 'logs/replicator-w.log'), 'utf8');
      return log.includes('replicator started') && (await cluster.topology()).nodes[2]!.served;
    });
    await cluster.waitForStable({ timeoutMs: 200_000 });
    expect(await cluster.transferLeader({ to: 'w' })).toMatchObject({ leader: 'w' });
    await cluster.removeWitness('w');
    await eventually('its replicator has stopped', () =>
      readFileSync(join(data, 'logs/replicator-w.log'), 'utf8').includes('"stopped"'),
    );
    expect((await cluster.waitForStable({ timeoutMs: 200_000 })).leader).toMatch(/^n[12]$/);
  } finally {
    await up.kill('SIGTERM');
    guard.remove(pid);
    rmSync(folder, { recursive: true });
  }
});

test('migrate brings them to the newest schema once', async () => {
  await using fresh = await freshNodes({ count: 2, bare: true });
  const migrate = async (): Promise<string> => {
    const main = join(projectRoot, 'dist/apps/cli/src/main.js');
    const options = { env: cleanEnvironment(settings(fresh)) };
    return (await promisify(execFile)(process.execPath, [main, 'migrate'], options)).stdout;
  };
  expect(await migrate()).toMatch(/^n1: applied .+\nn2: applied .+\n$/);
  expect(await migrate()).toBe('n1: up to date\nn2: up to date\n');
});

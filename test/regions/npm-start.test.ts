/** `npm start` with its nodes in simulated regions. */
import { chmodSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { startGuarded } from '#testing/guarded-server.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { readClusterFile } from '#host/cli/cluster-file.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { cleanEnvironment } from '../harness/processes.ts';

/** The environments of the children of a process. */
function childEnvironments(pid: number): Record<string, string>[] {
  const children = readFileSync(`/proc/${pid}/task/${pid}/children`, 'utf8').trim().split(' ');
  return children.map((child) =>
    Object.fromEntries(
      readFileSync(`/proc/${child}/environ`, 'utf8')
        .split('\0')
        .map((entry) => [entry.slice(0, entry.indexOf('=')), entry.slice(entry.indexOf('=') + 1)]),
    ),
  );
}

test('each replicator is beside its node, the gateway is beside the first, and the others are far', async () => {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-regions-'));
  chmodSync(folder, 0o755); // under root, Postgres runs as another user, who must enter this folder
  const up = await startGuarded({
    folder: join(folder, 'up'),
    command: process.execPath,
    args: [join(projectRoot, 'dist/apps/cli/src/main.js'), 'up'],
    env: {
      ...cleanEnvironment({}),
      PGQUORUM_DATA_DIR: join(folder, 'data'),
      PGQUORUM_HTTP_PORT: '0',
      PGQUORUM_GRPC_PORT: '0',
      PGQUORUM_SQL_PORT: '0',
      PGQUORUM_ROUND_TRIP_MS: 'n1-n2=20,n2-n3=40,n1-n3=160',
    },
  });
  try {
    await eventually('it is ready, or has ended', () => up.log().includes('pgquorum ready') || !up.running());
    expect(up.log()).toContain('simulated round trips: n1-n2 20 ms, n1-n3 160 ms, n2-n3 40 ms');
    expect(up.log()).toContain('pgquorum ready');
    const { http, nodes } = readClusterFile(join(folder, 'data/cluster.json'))!;
    const places = childEnvironments(up.identity.pid)
      .filter((env) => env['PGQUORUM_NODES'] !== undefined)
      .map((env) => {
        const seen = JSON.parse(env['PGQUORUM_NODES']!) as NodeAddress[];
        const near = seen.filter(({ url }) => nodes.some((node) => node.url === url)).map(({ name }) => name);
        const who = env['PGQUORUM_REPLICATOR_NODES'] ?? `gateway in ${env['PGQUORUM_ZONE']}`;
        return `${who}: ${near.join()}, ${env['PGQUORUM_ELECTION_TIMEOUT_MS']}`;
      });
    expect(places.toSorted()).toEqual([
      'gateway in z1: n1, 1600',
      'n1: n1, 1600',
      'n2: n2, 1600',
      'n3: n3, 1600',
    ]);

    const created = await fetch(`${http}/v1/collections/docs`, {
      method: 'PUT',
      headers: { 'content-type': 'application/json' },
      body: JSON.stringify({ dimension: 3 }),
    });
    expect(created.status).toBe(201);
    const client = new PgquorumClient({ url: http });
    // The later writes find their connections open, so only the distance makes them slow.
    for (const id of ['a', 'b', 'c']) {
      const began = performance.now();
      await client.vectors.upsert('docs', [{ id, embedding: [1, 0, 0] }], { consistency: 'all' });
      expect(performance.now() - began).toBeGreaterThanOrEqual(160);
    }
    await query(nodes[2]!, `insert into docs (id, embedding) values ('far', '[0,1,0]')`);
    await eventually(
      'a write on n3 reaches n1',
      async () => (await query(nodes[0]!, `select from docs where id = 'far'`)).length === 1,
    );
    expect(await up.end('SIGTERM', 120_000)).toBe(true);
    expect(up.log()).toContain('pgquorum stopped');
    expect(up.log()).not.toContain('was killed');
  } finally {
    if (up.running() && !(await up.end('SIGTERM', 120_000))) await up.end('SIGKILL', 5000);
    rmSync(folder, { recursive: true, force: true });
  }
});

#!/usr/bin/env node
/**
 * `node scripts/console-picture.mjs` makes docs/images/console.png. It starts embedded nodes that are as far apart as
 * regions, writes to all of them for five minutes, and photographs the console. It needs `chromium` on the PATH.
 */
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { chmodSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { chromium } from 'playwright-core';
import { projectRoot } from './prepare.mjs';

const historyMs = 320_000;
const collections = ['documents', 'products', 'images', 'support_tickets'];

/** Writes by SQL, as an application in the region of the node does. Each region has its own busy times. */
async function write({ name, url }, place, signal) {
  const client = new pg.Client(url);
  await client.connect();
  for (let round = 0; !signal.aborted; round++) {
    const wave = Math.sin(Date.now() / (26_000 + 9000 * place) + 2 * place);
    const rows = Math.round((60 - 18 * place) * (1 + 0.3 * wave) * (0.7 + 0.6 * Math.random()));
    const pause = sleep(250);
    await client.query(
      `insert into ${collections[round % collections.length]} (id, embedding)
       select $1 || n, array[random(), random(), random()]::vector from generate_series(1, $2) n`,
      [`${name}-${round}-`, rows],
    );
    await pause;
  }
  await client.end();
}

async function photograph(url) {
  await sleep(historyMs);
  const executablePath = execFileSync('which', ['chromium'], { encoding: 'utf8' }).trim();
  const browser = await chromium.launch({ executablePath });
  try {
    const page = await browser.newPage({ viewport: { width: 1360, height: 810 }, deviceScaleFactor: 2 });
    await page.goto(`${url}/#/overview?range=5m`);
    await page.locator('.lane.good.busy').nth(5).waitFor({ state: 'attached' });
    await page.getByRole('img', { name: /^Lag/ }).waitFor();
    await page.screenshot({ path: join(projectRoot, 'docs/images/console.png') });
  } finally {
    await browser.close();
  }
}

const folder = mkdtempSync(join(tmpdir(), 'pgquorum-picture-'));
chmodSync(folder, 0o755); // for root, another account runs Postgres
const env = {
  ...process.env,
  PGQUORUM_DATA_DIR: folder,
  PGQUORUM_HTTP_PORT: '0',
  PGQUORUM_GRPC_PORT: '0',
  PGQUORUM_SQL_PORT: '0',
  PGQUORUM_ROUND_TRIP_MS: 'n1-n2=70,n2-n3=90,n1-n3=150',
};
const cluster = spawn(process.execPath, ['scripts/start.mjs'], {
  cwd: projectRoot,
  env,
  stdio: ['ignore', 'pipe', 2],
});
const ended = once(cluster, 'exit');
try {
  for await (const line of createInterface(cluster.stdout)) if (line.startsWith('pgquorum ready')) break;
  cluster.stdout.resume();
  const { http, nodes } = JSON.parse(readFileSync(join(folder, 'cluster.json'), 'utf8'));
  const { PgquorumClient } = await import('../dist/libs/client/index.js');
  for (const name of collections)
    await new PgquorumClient({ url: http }).collections.put(name, { dimension: 3, index: { type: 'none' } });
  const done = new AbortController();
  const writers = nodes.map((node, place) => write(node, place, done.signal));
  await Promise.all([photograph(http).finally(() => done.abort()), ...writers]);
} finally {
  cluster.kill('SIGINT');
  await ended;
  rmSync(folder, { recursive: true });
}

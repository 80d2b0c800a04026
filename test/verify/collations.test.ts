/** Verification of keys whose text order differs from their byte order, and also differs between nodes. */
import { execFileSync } from 'node:child_process';
import { chmodSync, existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, expect, test } from '@jest/globals';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster } from '../harness/cluster.ts';
import { pretendCaughtUp, runVerify } from './run-verify.ts';

const folder = mkdtempSync(join(tmpdir(), 'pgquorum-locale-'));
afterAll(() => rmSync(folder, { recursive: true, force: true }));

/**
 * Creates a locale with the order a, A, b, B and so on, because machines have different locales installed. Returns
 * false if that is not possible.
 */
function makeLocale(): boolean {
  const letters = Array.from({ length: 26 }, (_, at) => String.fromCodePoint(97 + at));
  const signs = ['0123456789', ...letters.map((letter) => letter + letter.toUpperCase())].join('');
  const order = Array.from(
    signs,
    (sign) => `<U${sign.codePointAt(0)!.toString(16).toUpperCase().padStart(4, '0')}>`,
  );
  const others = ['CTYPE', 'MONETARY', 'NUMERIC', 'TIME', 'MESSAGES'];
  const source = join(folder, 'source');
  writeFileSync(
    source,
    [
      ...others.map((name) => `LC_${name}\ncopy "POSIX"\nEND LC_${name}`),
      'LC_COLLATE',
      'order_start forward',
      ...order,
      'order_end',
      'END LC_COLLATE',
      '',
    ].join('\n'),
  );
  chmodSync(folder, 0o755);
  try {
    execFileSync('localedef', ['-c', '-i', source, '-f', 'ANSI_X3.4-1968', join(folder, 'mixed')], {
      stdio: 'ignore',
    });
  } catch {
    // localedef also exits with an error if it has only warnings.
  }
  return existsSync(join(folder, 'mixed', 'LC_COLLATE'));
}

const skipped = makeLocale() ? undefined : 'localedef made no locale';
if (skipped !== undefined) process.stderr.write(`skipped: verification in other collations (${skipped})\n`);

(skipped === undefined ? test : test.skip)(
  'all that nodes lack of each other is found, however each of them sorts the keys',
  async () => {
    const servers = { environment: () => ({ LOCPATH: folder }) };
    await using cluster = await startCluster({ servers, started: 'nodes' });
    for (const [place, locale] of ['mixed', 'mixed', 'C'].entries())
      await cluster.query(place, `create collation public.names (provider = libc, locale = '${locale}')`);
    const sorted = `select string_agg(k, ' ' order by k collate public.names) as keys from unnest(array['Zb', 'a1']) k`;
    expect([await cluster.query(0, sorted), await cluster.query(2, sorted)]).toEqual([
      [{ keys: 'a1 Zb' }],
      [{ keys: 'Zb a1' }],
    ]);
    await cluster.query(0, 'create table docs (id text collate public.names primary key, v vector(3))');
    await attachAll(cluster, 'docs', { table: 'public.docs', shards: 1 });
    const insert = (place: number, from: number, to: number) =>
      cluster.query(
        place,
        `insert into docs select chr(case i % 2 when 0 then 65 else 97 end + i / 2 % 26) || i, '[1,2,3]'
          from generate_series(${from}, ${to}) i`,
      );
    await insert(0, 1, 400);
    await insert(1, 401, 500);
    await insert(2, 501, 600);
    await pretendCaughtUp(cluster);
    const merged = await runVerify(cluster, { repair: 'merge' }, { pageKeys: 30 });
    expect(merged).toMatchObject({ differences: 600, byOutcome: { repaired: 600 } });
    expect(await runVerify(cluster, { deep: true })).toMatchObject({ differences: 0, keys: 600 });
  },
);

/** A backup of version 1, with its archive. */
import { cpSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { Readable } from 'node:stream';
import { gunzipSync } from 'node:zlib';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { decodeEntries, encodeEntry, fileName, parseFileName } from '#features/backup/archive/files.ts';
import { listArchive } from '#features/backup/archive/read.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import { manifestName, type Manifest } from '#features/backup/format/manifest.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { Archiving } from '../features/backup/archiving.ts';
import { lines, restoreInto, withFields } from '../features/backup/restoring.ts';
import { Taking } from '../features/backup/taking.ts';
import { temporaryFolder } from '../features/backup/target-contract.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { golden, goldenPath } from './golden.ts';
import { createSample, firstWrites, laterWrites } from './sample-writes.ts';

const folder = goldenPath('backup');
/** Restores use a copy, because a restore writes a hold file into its backup, and golden files must never change. */
const copy = temporaryFolder();
afterAll(() => copy[Symbol.dispose]());
const from = { target: () => openTarget({ backupTarget: copy.path }) };

const contentOf = async (cluster: Cluster): Promise<string[]> => [
  ...(await cluster.state(0, 'sample')),
  ...(await lines(cluster, 0, withFields('sample'))),
  ...(await lines(cluster, 0, 'select key, request, origin, counter from pgquorum.request')),
];

/** Returns what the node had at the snapshot, and at the end of the archive. */
async function record(): Promise<string[][]> {
  await using archiving = await Archiving.open(2);
  const { cluster } = archiving;
  using taking = new Taking(cluster, { settings: { backupAllowedTargets: [archiving.folder] } });
  await createSample(cluster);
  await firstWrites(cluster);
  // A backup waits until the nodes have applied each other's writes.
  cluster.edges.start(0, 1);
  await cluster.edges.applied();
  const first = await contentOf(cluster);
  archiving.start();
  const { result } = await taking.finish(await taking.start({ target: archiving.folder, archive: true }));
  const target = await openTarget(archiving.settings);
  const { id: backup, nodes } = await readManifest(target, (result as { id: string }).id);
  await laterWrites(cluster);
  await archiving.untilReached({ target, backup, node: nodes[0]!, schema: '' }, await archiving.moment());
  await archiving.stop();
  cpSync(join(archiving.folder, backup), join(folder, backup), { recursive: true });
  return [first, await contentOf(cluster)];
}

let contents: string[][];
let manifest: Manifest;
beforeAll(async () => {
  contents = await golden('backup-contents.jsonl', record);
  cpSync(folder, copy.path, { recursive: true });
  manifest = await readManifest(await from.target(), readdirSync(folder)[0]!);
});

/** The manifest without what differs between runs, and the lines of each data file. */
function writtenTo(root: string, { id, files, nodes }: Manifest): unknown {
  const anonymous = (text: string) =>
    text.replaceAll(id, 'id').replaceAll(new RegExp(`(?<=["/])${nodes[0]!.name}(?=["/])`, 'g'), 'node');
  const varying = new Set([
    'cluster',
    'startedAt',
    'finishedAt',
    'at',
    'position',
    'postgres',
    'bytes',
    'sha256',
    'hasArchive',
    'nodeNumbers',
  ]);
  const text = anonymous(readFileSync(join(root, manifestName(id)), 'utf8'));
  const data = files
    .filter(({ name }) => name.endsWith('.gz'))
    .map(({ name }) => [
      anonymous(name),
      gunzipSync(readFileSync(join(root, name)))
        .toString()
        .split('\n')
        .toSorted(),
    ]);
  return {
    // Only the golden backup has `definitions`, because it has an archive.
    manifest: JSON.parse(text, (name, value: unknown) =>
      name === 'definitions' ? undefined : varying.has(name) ? typeof value : value,
    ) as unknown,
    data: Object.fromEntries(data) as unknown,
  };
}

test('its snapshot is restored, and a backup of the result has the same manifest and the same data', async () => {
  await using empty = await startCluster({ count: 1, started: 'nodes' });
  expect(await restoreInto(empty, from, { to: 'snapshot' })).toMatchObject({ warnings: [] });
  expect(await contentOf(empty)).toEqual(contents[0]);
  using taking = new Taking(empty);
  expect(writtenTo(taking.folder, await taking.backUp())).toEqual(writtenTo(folder, manifest));
});

test('its archive is replayed', async () => {
  await using empty = await startCluster({ count: 1, started: 'nodes' });
  expect(await restoreInto(empty, from)).toMatchObject({ warnings: [] });
  expect(await contentOf(empty)).toEqual(contents[1]);
  expect(contents[1]).not.toEqual(contents[0]);
});

test('the files of its archive are written with the same names and the same bytes', async () => {
  const files = await listArchive({
    target: await from.target(),
    backup: manifest.id,
    node: manifest.nodes[0]!,
  });
  expect(files).not.toEqual([]);
  for (const { name } of files) {
    expect(fileName(name.slice(0, name.lastIndexOf('/')), parseFileName(name)!)).toBe(name);
    const bytes = gunzipSync(readFileSync(join(folder, name)));
    const again: Buffer[] = [];
    for await (const entries of decodeEntries(Readable.from([bytes])))
      again.push(...entries.map(encodeEntry));
    expect(Buffer.concat(again).toString('hex')).toBe(bytes.toString('hex'));
  }
});

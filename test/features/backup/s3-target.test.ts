/** Backup targets in a real S3 server, which the SDK finds by its usual variables and files. */
import { execFileSync, spawnSync } from 'node:child_process';
import { randomBytes, randomUUID } from 'node:crypto';
import { copyFileSync, mkdirSync, renameSync, writeFileSync } from 'node:fs';
import { basename, join } from 'node:path';
import { buffer } from 'node:stream/consumers';
import { GetObjectCommand, ListMultipartUploadsCommand, ListPartsCommand } from '@aws-sdk/client-s3';
import { afterAll, beforeAll, beforeEach, describe, expect, test } from '@jest/globals';
import { archiveReach } from '#features/backup/archive/read.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import { BucketStorage, connectS3 } from '#features/backup/targets/bucket.s3.ts';
import { holdBackup } from '#features/backup/targets/hold.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { s3Available, S3Server } from '#testing/server.s3.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster, type JobBody } from '../../harness/cluster.ts';
import { nowMsSql } from './archiving.ts';
import { archiveEnv, scheduleOn } from './scheduling.ts';
import { pgBin } from './taking.ts';
import {
  inFuture,
  mebibyte,
  namesIn,
  newKey,
  sha256Of,
  targetContract,
  temporaryFolder,
} from './target-contract.ts';
import { manual } from '../../documents/manual.ts';

const availableS3 = s3Available();
let s3: S3Server;
const newPlace = (): string => `s3://${s3.bucket}/tests/${randomUUID()}`;
const open = (backupTarget = newPlace()) => openTarget({ backupTarget });

const awsVariables = () => Object.entries(process.env).filter(([name]) => name.startsWith('AWS_'));
const original = Object.fromEntries(awsVariables());

function setVariables(variables: Readonly<Record<string, string | undefined>>): void {
  for (const [name] of awsVariables()) delete process.env[name];
  for (const [name, value] of Object.entries(variables)) if (value !== undefined) process.env[name] = value;
}

/** Sets the variables for the AWS SDK, and hides the AWS configuration of the person who runs the tests. */
const useVariables = (variables: Readonly<Record<string, string | undefined>>): void =>
  setVariables({
    AWS_EC2_METADATA_DISABLED: 'true',
    AWS_CONFIG_FILE: '/nonexistent',
    AWS_SHARED_CREDENTIALS_FILE: '/nonexistent',
    ...variables,
  });

async function throughProxy(): Promise<FaultProxy> {
  const proxy = await FaultProxy.before({ host: '127.0.0.1', port: s3.port });
  useVariables(s3.environment({ port: proxy.port }));
  return proxy;
}

/** Waits until each stalled upload (`stalledWrite` in target-contract.ts) has stored its two parts. */
const untilIdle = (place: string) =>
  eventually('the parts are stored', async () => {
    const { bucket: Bucket, client } = s3;
    const Prefix = place.slice(`s3://${Bucket}/`.length);
    const { Uploads = [] } = await client.send(new ListMultipartUploadsCommand({ Bucket, Prefix }));
    for (const { Key, UploadId } of Uploads)
      expect((await client.send(new ListPartsCommand({ Bucket, Key, UploadId }))).Parts).toHaveLength(2);
    return true;
  });

/** Decides when to cut the connection: once after every `bytes` bytes, at most `times` times. */
function cutsEvery(bytes: number, times: number) {
  const cuts = { count: 0, passed: 0 };
  const when = (piece: Buffer): boolean => {
    cuts.passed += piece.length;
    if (cuts.count === times || cuts.passed < bytes * (cuts.count + 1)) return false;
    cuts.count += 1;
    return true;
  };
  return { cuts, when };
}

(availableS3 ? describe : describe.skip)('S3', () => {
  beforeAll(async () => void (s3 = await S3Server.start()));
  beforeEach(() => useVariables(s3.environment()));
  afterAll(async () => {
    setVariables(original);
    await s3[Symbol.asyncDispose]();
  });

  targetContract(newPlace, untilIdle);

  test('a profile may give endpoint, region and changing credentials, and the path may name the bucket', async () => {
    using home = temporaryFolder();
    const config = join(home.path, 'config');
    const credentials = join(home.path, 'credentials');
    writeFileSync(
      config,
      `[profile backups]\nregion = us-east-1\nendpoint_url = http://localhost:${s3.port}\n`,
    );
    const setSecret = (secret: string): void =>
      writeFileSync(credentials, `[backups]\naws_access_key_id = admin\naws_secret_access_key = ${secret}\n`);
    setSecret('expired');
    useVariables({
      AWS_PROFILE: 'backups',
      AWS_CONFIG_FILE: config,
      AWS_SHARED_CREDENTIALS_FILE: credentials,
    });
    const target = await openTarget({ backupTarget: newPlace(), backupS3Addressing: 'path' });
    await expect(target.write('file', 'rows')).rejects.toThrow('S3 refuses the credentials');
    setSecret('admin-secret');
    await target.check(
      'file',
      await eventually('the new secret is used', () => target.write('file', 'rows')),
    );
  });

  if (isLong)
    test('a folder with more files than one answer lists is listed and removed whole', async () => {
      const target = await open();
      const names = Array.from({ length: 1010 }, (_, at) => `a/${String(at).padStart(4, '0')}`);
      for (let at = 0; at < names.length; at += 20)
        await Promise.all(names.slice(at, at + 20).map((name) => target.write(name, '')));
      expect(await namesIn(target)).toEqual(names);
      await target.removeFolder('a');
      expect(await namesIn(target)).toEqual([]);
    });

  test.each([
    [
      { AWS_SECRET_ACCESS_KEY: 'wrong-secret' },
      'S3 refuses the credentials (SignatureDoesNotMatch). Check AWS_',
    ],
    [{ AWS_ACCESS_KEY_ID: 'nobody' }, 'S3 refuses the credentials (InvalidAccessKeyId). Check AWS_'],
    [{ AWS_ACCESS_KEY_ID: undefined }, 'this server has no credentials. Set AWS_ACCESS_KEY_ID'],
    [{ AWS_REGION: undefined }, 'this server has no region. Set AWS_REGION'],
  ])('with %j, errors name the target, the cause and the remedy', async (changed, why) => {
    useVariables({ ...s3.environment(), ...changed });
    const target = await open();
    const refused = (verb: string) => ({
      code: 'backup_target_refused',
      detail: expect.stringContaining(`cannot ${verb} ${target.place}/a: ${why}`),
    });
    await expect(target.write('a', 'rows')).rejects.toMatchObject(refused('write'));
    await expect(target.readWhole('a')).rejects.toMatchObject(refused('read'));
  });

  test('a bucket that does not exist is not taken for an empty one', async () => {
    await expect((await open('s3://absent/x')).folders()).rejects.toMatchObject({
      code: 'backup_target_refused',
      detail: 'cannot list s3://absent/x/: the bucket does not exist. Create it, or correct the target',
    });
  });

  test('credentials that may only read are enough for a restore', async () => {
    const place = newPlace();
    await (await open(place)).write('a/file', 'rows');
    useVariables(s3.environment({ user: 'reader' }));
    const target = await open(place);
    await expect(target.write('a/other', 'x')).rejects.toThrow('S3 denies access (AccessDenied). Give the');
    await using hold = await holdBackup(target, 'a', 'restore');
    expect(String(await target.readWhole('a/file'))).toBe('rows');
    await hold.release();
  });

  test('an upload and a download go on after broken connections, and do not begin anew', async () => {
    await using proxy = await throughProxy();
    const target = await open();
    const content = randomBytes(20 * mebibyte);
    const up = cutsEvery(11 * mebibyte, 2);
    proxy.toServer.cutWithin = up.when;
    const expected = await target.write('file', content);
    const down = cutsEvery(3 * mebibyte, 5);
    proxy.toClient.cutWithin = down.when;
    expect(sha256Of(await buffer(target.read('file', { expected })))).toBe(sha256Of(content));
    expect([up.cuts.count, down.cuts.count]).toEqual([2, 5]);
    expect(down.cuts.passed).toBeLessThan(2 * content.length);
  });

  test('a download does not continue in a file that was replaced meanwhile', async () => {
    await using proxy = await throughProxy();
    const target = await open();
    await target.write('file', randomBytes(30 * mebibyte));
    proxy.toClient.bytesPerSecond = 100_000;
    const reading = target.read('file');
    await reading.next();
    proxy.reset();
    proxy.heal();
    useVariables(s3.environment());
    await (await open(target.place)).write('file', randomBytes(30 * mebibyte));
    await expect(buffer(reading)).rejects.toThrow('PreconditionFailed');
  });

  test('an upload that loses the server ends at once, and its parts are removed later', async () => {
    await using proxy = await throughProxy();
    const target = await open();
    let yieldedChunks = 0;
    const content = function* () {
      for (; yieldedChunks < 200; yieldedChunks++) {
        if (yieldedChunks === 20) {
          proxy.refuse = true;
          proxy.reset();
        }
        yield Buffer.alloc(mebibyte);
      }
    };
    await expect(target.write('a/file', content())).rejects.toMatchObject({
      code: 'backup_target_unreachable',
      detail: expect.stringMatching(
        `^cannot write ${target.place}/a/file: .*Check the network, AWS_ENDPOINT_URL`,
      ),
    });
    expect(yieldedChunks).toBeLessThanOrEqual(32);
    proxy.refuse = false;
    expect(await namesIn(target)).toEqual([]);
    expect([
      await target.removeUnfinished('', inFuture()),
      await target.removeUnfinished('', inFuture()),
    ]).toEqual([1, 0]);
  });

  test('a server that has fallen silent ends the request', async () => {
    await using proxy = await throughProxy();
    proxy.blackHole();
    const storage = new BucketStorage(await connectS3('path', 100), { bucket: s3.bucket, parts: [] });
    await expect(storage.folders('')).rejects.toMatchObject({ code: 'backup_target_unreachable' });
  });

  const available = spawnSync('age', ['--version']).status === 0;
  (available ? test : test.skip)(
    'a replicator with the public key makes a backup that age and pg_restore read',
    async () => {
      using home = temporaryFolder();
      const key = await newKey(home.path);
      const target = await open();
      const env = {
        PGQUORUM_BACKUP_TARGET: target.place,
        PGQUORUM_BACKUP_RECIPIENTS: key.recipient,
        PGQUORUM_PG_BIN: pgBin,
      };
      await using cluster = await startCluster({ count: 1, env, started: 'gateways' });
      await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
      await cluster.query(0, `insert into docs (id, embedding) values ('a secret', '[1,2,3]')`);
      await cluster.replicator.start();
      const run = async (path: string) =>
        cluster.finished((await cluster.call<{ job: JobBody }>('POST', path, {})).job.id);
      const made = await run('/v1/backups');
      expect(made).toMatchObject({ state: 'done' });
      const id = made.result!['id'] as string;

      const stored = async (name: string) => {
        const Key = `${target.place}/${name}`.slice(`s3://${s3.bucket}/`.length);
        const { Body } = await s3.client.send(new GetObjectCommand({ Bucket: s3.bucket, Key }));
        return Buffer.from(await Body!.transformToByteArray());
      };
      mkdirSync(join(home.path, 'dump'));
      const names = await namesIn(target, `${id}/dumps`);
      for (const name of names) writeFileSync(join(home.path, 'dump', basename(name)), await stored(name));
      renameSync(key.file, join(home.path, 'backup.key'));
      const page = manual('docs/operating/backups.md#where-backups-go');
      const script = `dump=dump\n${/^mkdir plain\n.*/m.exec(page)![0]}\n"$0" --file=- plain`;
      const restored = execFileSync('sh', ['-ec', script, join(pgBin, 'pg_restore')], { cwd: home.path });
      expect(String(restored)).toContain('a secret\t[1,2,3]');

      const verify = () => run(`/v1/backups/${id}/verify`);
      const failure = (code: string) => ({
        code,
        detail: expect.stringContaining(`${target.place}/${names[0]}`),
      });
      expect(await verify()).toMatchObject({ state: 'done' });
      await target.write(names[0]!, (await stored(names[0]!)).reverse());
      expect((await verify()).error).toEqual(failure('backup_damaged'));
      await target.remove(names[0]!);
      expect((await verify()).error).toEqual(failure('backup_file_missing'));
    },
  );

  test('a new cluster is restored from an encrypted backup and its archive, but only with the right key', async () => {
    using home = temporaryFolder();
    using other = temporaryFolder();
    const key = await newKey(home.path);
    const wrongKey = await newKey(other.path);
    const target = await open();
    const start = async (env: Readonly<Record<string, string>>): Promise<Cluster> => {
      const all = { ...archiveEnv(target.place), ...env };
      const cluster = await startCluster({ count: 1, env: all });
      return cluster;
    };
    {
      await using lost = await start({ PGQUORUM_BACKUP_RECIPIENTS: key.recipient });
      await lost.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
      await lost.query(0, `insert into docs (id) values ('dumped'), ('deleted')`);
      const backup = await scheduleOn(lost);
      await lost.query(0, `insert into docs (id) values ('archived'); delete from docs where id = 'deleted'`);
      const { ms } = (await lost.query<{ ms: number }>(0, nowMsSql))[0]!;
      const node = (await readManifest(target, backup)).nodes[0]!;
      await eventually(
        'the archive has the changes',
        async () => (await archiveReach({ target, backup, node })).last.timeMs > ms,
      );
    }
    const identity = join(home.path, 'given.key');
    copyFileSync(wrongKey.file, identity);
    await using cluster = await start({ PGQUORUM_BACKUP_IDENTITY_FILE: identity });
    const restore = async () =>
      cluster.finished((await cluster.call<{ job: JobBody }>('POST', '/v1/restores', {})).job.id);
    expect((await restore()).error).toMatchObject({ code: 'backup_key_missing' });
    expect(await cluster.query(0, 'select from pgquorum.collection')).toEqual([]);
    copyFileSync(key.file, identity);
    expect(await restore()).toMatchObject({ state: 'done' });
    expect(await cluster.query(0, 'select id from docs order by id')).toEqual([
      { id: 'archived' },
      { id: 'dumped' },
    ]);
  });
});

/** Runs SeaweedFS as a real S3 server for one test file, on loopback ports and in its own folder. */
import { spawnSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { CreateBucketCommand, PutObjectCommand, S3Client } from '@aws-sdk/client-s3';
import { freePorts } from '#local-cluster/ports.ts';
import { startGuarded, type GuardedServer } from './guarded-server.ts';
import { skipped } from './variables.ts';
import { eventually } from './wait.ts';

/** Whether SeaweedFS can be used. If not, scripts/test.mjs reports the tests that are skipped. */
export const s3Available = (): boolean => !skipped.has('s3') && spawnSync('weed', ['version']).status === 0;

const users = { admin: ['Admin', 'Read', 'Write', 'List'], reader: ['Read', 'List'] };
const region = 'us-east-1';
const portNames = ['master', 'volume', 'filer', 's3'].flatMap((part) => [
  `${part}.port`,
  `${part}.port.grpc`,
]);

export class S3Server implements AsyncDisposable {
  readonly bucket = 'backups';
  readonly port: number;
  /** Lets a test access the bucket directly, without pgquorum. */
  readonly client: S3Client;
  readonly #process: GuardedServer;

  /** Starts the server on free ports. If another process takes one of them first, this retries with other ports. */
  static async start(): Promise<S3Server> {
    for (let attempt = 1; ; attempt += 1) {
      const ports = await freePorts(portNames.length);
      const server = new S3Server(await launch(ports), ports[portNames.indexOf('s3.port')]!);
      await eventually('SeaweedFS stores a file', () => !server.#process.running() || server.#stores());
      if (server.#process.running()) return server;
      const log = server.#process.log();
      await server[Symbol.asyncDispose]();
      if (attempt === 3 || !/address already in use/i.test(log))
        throw new Error(`SeaweedFS has ended:\n${log}`);
    }
  }

  private constructor(process: GuardedServer, port: number) {
    this.#process = process;
    this.port = port;
    const credentials = { accessKeyId: 'admin', secretAccessKey: 'admin-secret' };
    this.client = new S3Client({ endpoint: `http://127.0.0.1:${port}`, region, credentials, maxAttempts: 1 });
  }

  /** The variables with which the AWS SDK finds this server, or a proxy in front of it. */
  environment({ user = 'admin' as keyof typeof users, port = this.port } = {}): Record<string, string> {
    return {
      AWS_ENDPOINT_URL: `http://127.0.0.1:${port}`,
      AWS_REGION: region,
      AWS_ACCESS_KEY_ID: user,
      AWS_SECRET_ACCESS_KEY: `${user}-secret`,
    };
  }

  async #stores(): Promise<true> {
    await this.client.send(new CreateBucketCommand({ Bucket: this.bucket })).catch((cause: Error) => {
      if (!cause.name.startsWith('BucketAlready')) throw cause;
    });
    await this.client.send(
      new PutObjectCommand({ Bucket: this.bucket, Key: 'ready', Body: Buffer.alloc(100_000) }),
    );
    return true;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.client.destroy();
    await this.#process.end('SIGKILL', 30_000);
    rmSync(this.#process.folder, { recursive: true, force: true });
  }
}

function launch(ports: readonly number[]): Promise<GuardedServer> {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-s3-'));
  const identities = Object.entries(users).map(([name, actions]) => ({
    name,
    actions,
    credentials: [{ accessKey: name, secretKey: `${name}-secret` }],
  }));
  writeFileSync(join(folder, 's3.json'), JSON.stringify({ identities }));
  mkdirSync(join(folder, 'data'));
  const args = [
    'server',
    `-dir=${join(folder, 'data')}`,
    '-ip=127.0.0.1',
    '-ip.bind=127.0.0.1',
    '-master.volumeSizeLimitMB=256',
    '-volume.max=100',
    '-volume.minFreeSpace=0',
    '-s3',
    '-s3.port.iceberg=0',
    `-s3.config=${join(folder, 's3.json')}`,
    ...portNames.map((name, at) => `-${name}=${ports[at]}`),
  ];
  return startGuarded({ folder, command: 'weed', args });
}

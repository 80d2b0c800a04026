/** Raft groups of three processes behind the same interface: pgquorum's over three Postgres servers, and etcd. */
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';
import grpc from '@grpc/grpc-js';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { freePorts } from '#embedded/ports.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import type { Servers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';

const same = (bytes: Buffer): Buffer => bytes;
const method = (path: string): grpc.MethodDefinition<Buffer, Buffer> => ({
  path,
  requestStream: false,
  responseStream: false,
  requestSerialize: same,
  requestDeserialize: same,
  responseSerialize: same,
  responseDeserialize: same,
});
export const methods = { put: method('/etcdserverpb.KV/Put'), isLeader: method('/bench.Member/IsLeader') };

/** etcd's PutRequest with a key of 8 bytes and a value of 100. */
const putRequest = (key: number): Buffer =>
  Buffer.concat([
    Buffer.of(0x0a, 8),
    Buffer.from(String(key).padStart(8, '0')),
    Buffer.of(0x12, 100),
    Buffer.alloc(100, 'v'),
  ]);

interface MemberOptions {
  readonly port: number;
  readonly start: () => Promise<GuardedServer>;
  readonly isLeader: (member: Member) => Promise<boolean>;
}

export class Member {
  readonly #options: MemberOptions;
  #process: GuardedServer | undefined;
  #client: grpc.Client | undefined;

  constructor(options: MemberOptions) {
    this.#options = options;
  }

  get pid(): number {
    return this.#process!.identity.pid;
  }

  async start(): Promise<void> {
    this.#process = await this.#options.start();
    this.#client = new grpc.Client(`127.0.0.1:${this.#options.port}`, grpc.credentials.createInsecure(), {
      'grpc.initial_reconnect_backoff_ms': 100,
      'grpc.max_reconnect_backoff_ms': 100,
    });
  }

  async kill(): Promise<void> {
    this.#client?.close();
    await this.#process?.end('SIGKILL', 5000);
  }

  call(name: keyof typeof methods, request: Buffer): Promise<Buffer> {
    return new Promise((resolve, reject) =>
      this.#client!.makeUnaryRequest(methods[name].path, same, same, request, (error, answer) =>
        error === null ? resolve(answer!) : reject(error),
      ),
    );
  }

  put(key: number): Promise<unknown> {
    return this.call('put', putRequest(key));
  }

  isLeader(): Promise<boolean> {
    return this.#options.isLeader(this);
  }
}

export interface Group extends AsyncDisposable {
  readonly members: readonly Member[];
}

export const leaderOf = (members: readonly Member[]): Promise<Member> =>
  eventually(
    'the group has a leader',
    async () => {
      const answers = await Promise.all(members.map((member) => member.isLeader()));
      return members[answers.indexOf(true)];
    },
    { everyMs: 20 },
  );

async function startGroup(options: readonly MemberOptions[]): Promise<Group> {
  const members = options.map((one) => new Member(one));
  for (const member of members) await member.start();
  await leaderOf(members);
  return {
    members,
    [Symbol.asyncDispose]: async () => void (await Promise.all(members.map((one) => one.kill()))),
  };
}

export async function startOurGroup({ nodes, folder }: Servers): Promise<Group> {
  const urls = nodes.map(({ url }) => url);
  const script = join(projectRoot, 'dist/bench/setup/raft-member.js');
  return startGroup(
    (await freePorts(nodes.length)).map((port, at) => ({
      port,
      start: () =>
        startGuarded({
          folder: mkdtempSync(join(folder, 'member-')),
          command: process.execPath,
          args: [script, JSON.stringify({ member: at + 1, port, urls })],
        }),
      isLeader: async (member) => (await member.call('isLeader', Buffer.alloc(0)))[0] === 1,
    })),
  );
}

/** Needs the program `etcd`. All its settings have their defaults, so it writes its log with fsync. */
export async function startEtcd(folder: string): Promise<Group> {
  const ports = await freePorts(6);
  const urlOf = (at: number): string => `http://127.0.0.1:${ports[at]}`;
  const cluster = [0, 1, 2].map((at) => `e${at}=${urlOf(at + 3)}`).join();
  return startGroup(
    [0, 1, 2].map((at) => {
      const own = mkdtempSync(join(folder, 'etcd-'));
      const args = [
        `--name=e${at}`,
        `--data-dir=${join(own, 'data')}`,
        `--initial-cluster=${cluster}`,
        ...['listen', 'advertise'].map((what) => `--${what}-client-urls=${urlOf(at)}`),
        ...['listen', 'initial-advertise'].map((what) => `--${what}-peer-urls=${urlOf(at + 3)}`),
      ];
      return {
        port: ports[at]!,
        start: () => startGuarded({ folder: own, command: 'etcd', args }),
        isLeader: async () =>
          /^etcd_server_is_leader 1/m.test(await (await fetch(`${urlOf(at)}/metrics`)).text()),
      };
    }),
  );
}

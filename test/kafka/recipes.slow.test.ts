/**
 * Runs the examples in docs/guides/kafka.md unchanged. Each is a separate process that knows only Kafka and the .proto
 * file.
 */
import { describe, expect, test } from '@jest/globals';
import { randomBytes } from 'node:crypto';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import type { LogBatch, WriteChange } from '#core/model/changes/change.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { KafkaLogWriter } from '#core/changelog/kafka/writer.kafka.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#embedded/process.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { eventually } from '#testing/wait.ts';
import { topicName } from '#core/model/names.ts';
import type { Epoch, ShardNumber } from '#core/model/versioning/version.ts';
import type { HlcValue, NodeNumber } from '#core/model/clocks/dot.ts';
import { BatchSource } from '../changelog/log-batches.ts';

const kafka = await kafkaAvailable();
const python =
  kafka.kind === 'available' ? await pythonWith('kafka', ['kafka-python', 'grpcio-tools']) : kafka;
if (kafka.kind === 'unavailable') process.stderr.write(`skipped: recipes for consumers (${kafka.reason})\n`);
else if (python.kind === 'unavailable')
  process.stderr.write(`skipped: the recipe for consumers in Python (${python.reason})\n`);
const describeWithKafka = kafka.kind === 'available' ? describe : describe.skip;
const testWithPython = python.kind === 'available' ? test : test.skip;

const text = readFileSync(join(projectRoot, 'docs/guides/kafka.md'), 'utf8');
/** Returns the code of an example and its expected output. */
function recipe(language: string, heading = '## Recipes'): { code: string; expected: string[] } {
  const found = new RegExp(
    `\`\`\`${language}\\n(import[\\s\\S]*?)\`\`\`\\s+prints\\s+\`\`\`\\n([\\s\\S]*?)\`\`\``,
  ).exec(text.slice(text.indexOf(heading)))!;
  return { code: found[1]!, expected: found[2]!.trimEnd().split('\n') };
}

interface Write {
  readonly key: string;
  readonly title?: string;
  readonly hlc: bigint;
}

const table = {
  collection: 'docs',
  columns: [
    { name: 'id', type: 'text', isKey: true },
    { name: 'embedding', type: 'vector', isKey: false },
    { name: 'metadata', type: 'jsonb', isKey: false },
  ],
};

/** [1, 0.5, 0] */
const embedding = Buffer.from('000300003f8000003f00000000000000', 'hex');

class Origin {
  readonly #number: NodeNumber;
  readonly #writer: KafkaLogWriter;
  #counter = 0;

  static async open(brokers: string[], cluster: string, name: string, number: number): Promise<Origin> {
    const origin = number as NodeNumber;
    const topic = topicName(cluster, name);
    const settings = { partitions: 2 };
    const codec = changeCodec();
    return new Origin(
      origin,
      await KafkaLogWriter.open({ kafka: { brokers }, topic, origin, originName: name, codec, settings }),
    );
  }

  constructor(number: NodeNumber, writer: KafkaLogWriter) {
    this.#number = number;
    this.#writer = writer;
  }

  async write({ key, title, hlc }: Write): Promise<void> {
    const counter = (this.#counter += 1);
    const deleted = title === undefined;
    const version = {
      rank: 0,
      epoch: 0n as Epoch,
      hlc: hlc as HlcValue,
      dot: { origin: this.#number, counter },
      clock: { [this.#number]: counter },
      deleted,
      request: null,
      crdt: null,
    };
    const values = [Buffer.from(key), embedding, Buffer.from(`\x01{"title": "${title}"}`)];
    const change: WriteChange = {
      kind: 'write',
      collection: 'docs',
      key: [key],
      shard: 1 as ShardNumber,
      version,
      row: deleted ? null : { table, values },
      seen: null,
      losers: [],
      requests: [],
    };
    const batch: LogBatch = {
      origin: this.#number,
      stream: 0,
      changes: [change, { kind: 'heartbeat' }],
      position: BigInt(counter),
      commitTimeMs: Date.now(),
      commitLsn: BigInt(counter),
      bytes: 0,
    };
    // Appends the batch twice, as after a crash.
    await this.#writer.append([batch, batch]);
  }

  close(): Promise<void> {
    return this.#writer.close();
  }
}

interface Example {
  readonly cwd: string;
  readonly lines: number;
  /** Writes to the topics of a cluster. It calls `until` to start the example, and to wait for its lines. */
  readonly write?: typeof writeOnTwoNodes;
}

async function writeOnTwoNodes(
  brokers: string[],
  cluster: string,
  until: (lines: number) => Promise<unknown>,
): Promise<void> {
  const tokyo = await Origin.open(brokers, cluster, 'tokyo', 1);
  const paris = await Origin.open(brokers, cluster, 'paris', 2);
  try {
    await tokyo.write({ key: 'a', title: 'first', hlc: 200n });
    await until(1);
    await paris.write({ key: 'a', title: 'older, and lost', hlc: 100n });
    await paris.write({ key: 'b', title: 'second', hlc: 300n });
    await until(2);
    await tokyo.write({ key: 'a', hlc: 400n });
  } finally {
    await Promise.all([tokyo.close(), paris.close()]);
  }
}

/** One feed crashes in the second transaction, the next in the third, which the last one does not have. */
async function writeWithCrashes(brokers: string[], cluster: string): Promise<void> {
  const source = new BatchSource();
  const [a, b, e, g] = ['a', 'bcd', 'ef', 'g'].map((keys) =>
    source.batch(keys.split('').map((key) => ({ key, kind: 'put' }))),
  );
  for (const batches of [[a!, { ...b!, position: null }], [a!, b!, { ...e!, position: null }], [g!]]) {
    const writer = await KafkaLogWriter.open({
      kafka: { brokers },
      topic: topicName(cluster, 'tokyo'),
      origin: source.origin,
      originName: 'tokyo',
      codec: changeCodec(),
      settings: { partitions: 1 },
    });
    await writer.append(batches);
    await writer.close();
  }
}

/** Runs an example while nodes write, until it has printed as many lines as expected. */
async function printed(command: string, args: readonly string[], options: Example): Promise<string[]> {
  const { brokers } = await sharedKafka();
  const cluster = `r${randomBytes(4).toString('hex')}`;
  let running: ReturnType<typeof start> | undefined;
  const until = (count: number) =>
    (running ??= start(command, args, { ...options, brokers, cluster })).until(count);
  try {
    await (options.write ?? writeOnTwoNodes)(brokers, cluster, until);
    await until(options.lines);
    return running!.lines();
  } finally {
    await running?.stop();
  }
}

function start(
  command: string,
  args: readonly string[],
  { cwd, brokers, cluster }: { cwd: string; brokers: string[]; cluster: string },
) {
  const child = spawn(command, args, {
    cwd,
    env: {
      ...process.env,
      BROKERS: brokers.join(','),
      CLUSTER: cluster,
      PROTO: join(projectRoot, 'libs/core/proto'),
    },
    stdio: ['ignore', 'pipe', 'pipe'],
  });
  let output = '';
  let errors = '';
  child.stdout.setEncoding('utf8').on('data', (part: string) => (output += part));
  child.stderr.setEncoding('utf8').on('data', (part: string) => (errors += part));
  const exited = once(child, 'exit');
  const lines = (): string[] =>
    output
      .split('\n')
      .slice(0, -1)
      .filter((line) => line.startsWith('docs '));
  const until = (count: number): Promise<unknown> =>
    eventually(`${count} lines are printed`, () => {
      if (child.exitCode !== null) throw new Error(`it ended: ${errors}`);
      return lines().length >= count;
    }).catch((cause: unknown) => {
      throw new Error(`${(cause as Error).message}: ${output}${errors.slice(-2000)}`, { cause });
    });
  const stop = async (): Promise<void> => {
    child.kill('SIGKILL');
    await exited;
  };
  return { lines, until, stop };
}

describeWithKafka('the recipes for consumers', () => {
  test.each([
    ['in kafkajs', '### kafkajs', writeOnTwoNodes],
    ['for whole transactions', '### Whole transactions', writeWithCrashes],
  ])('%s', async (_, heading, write) => {
    const { code, expected } = recipe('js', heading);
    // In the folder of the package, so that it finds kafkajs.
    const file = join(projectRoot, `.kafka-recipe-${process.pid}.mjs`);
    writeFileSync(file, code);
    try {
      expect(
        await printed(process.execPath, [file], { cwd: projectRoot, lines: expected.length, write }),
      ).toEqual(expected);
    } finally {
      rmSync(file);
    }
  });

  testWithPython('in Python', async () => {
    if (python.kind !== 'available') throw new Error('there is no Python');
    const { code, expected } = recipe('python');
    const folder = mkdtempSync(join(tmpdir(), 'pgquorum-recipe-'));
    try {
      const proto = join(projectRoot, 'libs/core/proto');
      const compiled = await run(python.python, [
        '-m',
        'grpc_tools.protoc',
        '-I',
        proto,
        `--python_out=${folder}`,
        'pgquorum/v1/change.proto',
      ]);
      expect(compiled).toMatchObject({ code: 0 });
      writeFileSync(join(folder, 'consumer.py'), code);
      expect(await printed(python.python, ['consumer.py'], { cwd: folder, lines: expected.length })).toEqual(
        expected,
      );
    } finally {
      rmSync(folder, { recursive: true, force: true });
    }
  });
});

/** Runs the programs in docs/guides/changes.md, each as a process. Only the broker's address and the cluster differ. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { randomBytes } from 'node:crypto';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { transformSync } from '@swc/core';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { KafkaLogAppender } from '#core/changelog/kafka/appender.kafka.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { eventually } from '#testing/wait.ts';
import { topicName } from '#core/model/names.ts';
import { BatchSource } from '../../changelog/log-batches.ts';
import { Origin } from '../../kafka/origin.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';
import { manual } from '../../documents/manual.ts';

const kafka = await kafkaAvailable();
const python =
  kafka.kind === 'available' ? await pythonWith('kafka', ['kafka-python', 'grpcio-tools']) : kafka;
if (kafka.kind === 'unavailable') process.stderr.write(`skipped: recipes for consumers (${kafka.reason})\n`);
else if (python.kind === 'unavailable')
  process.stderr.write(`skipped: the recipe for consumers in Python (${python.reason})\n`);
const testWithPython = python.kind === 'available' ? test : test.skip;

const text = manual('docs/guides/changes.md#kafka');
/** Returns the code of an example and its expected output. */
function recipe(language: string, heading = '## Recipes'): { code: string; expected: string[] } {
  const found = new RegExp(
    `\`\`\`${language}\\n(import[\\s\\S]*?)\`\`\`\\s+prints\\s+\`\`\`\\n([\\s\\S]*?)\`\`\``,
  ).exec(text.slice(text.indexOf(heading)))!;
  return { code: found[1]!, expected: found[2]!.trimEnd().split('\n') };
}

/** The folder of a user's project, in which pgquorum is installed. */
let folder: string;

interface Example {
  /** The name of the program's file, and its text. */
  readonly file: string;
  readonly code: string;
  readonly lines: number;
  /** Writes to the topics of a cluster. It calls `until` to start the example, and to wait for its lines. */
  readonly write?: typeof writeOnTwoNodes;
}

async function writeOnTwoNodes(
  brokers: string[],
  cluster: string,
  until: (lines: number) => Promise<unknown>,
): Promise<void> {
  const tokyo = await Origin.open({ brokers, cluster, name: 'tokyo', number: 1, copies: 2 });
  const paris = await Origin.open({ brokers, cluster, name: 'paris', number: 2, copies: 2 });
  try {
    await tokyo.write({ key: 'a', title: 'first', hlc: 200n });
    await until(1);
    await paris.write({ key: 'a', title: 'older, and lost', hlc: 100n });
    await paris.write({ key: 'b', title: 'second', hlc: 300n });
    await until(2);
    await tokyo.write({ key: 'a', hlc: 400n });
  } finally {
    await Promise.all([tokyo[Symbol.asyncDispose](), paris[Symbol.asyncDispose]()]);
  }
}

/** Writes with compressions that kafkajs alone cannot read. Sends no duplicates, because Nest does not drop them. */
const writeCompressed: typeof writeOnTwoNodes = async (brokers, cluster, until) => {
  await using tokyo = await Origin.open({ brokers, cluster, name: 'tokyo', number: 1, compression: 'zstd' });
  await using paris = await Origin.open({ brokers, cluster, name: 'paris', number: 2, compression: 'lz4' });
  await tokyo.write({ key: 'a', title: 'first', hlc: 200n });
  await until(1);
  await paris.write({ key: 'a', title: 'older', hlc: 100n });
  await paris.write({ key: 'b', title: 'second', hlc: 300n });
  await until(3);
  await tokyo.write({ key: 'a', hlc: 400n });
};

/**
 * Simulates three runs of the process that feeds the topic. The first run crashes in the second transaction. The next
 * run starts over and crashes in the third transaction. The last run never resends that third transaction.
 */
async function writeWithCrashes(brokers: string[], cluster: string): Promise<void> {
  const source = new BatchSource();
  const [a, b, e, g] = ['a', 'bcd', 'ef', 'g'].map((keys) =>
    source.batch(keys.split('').map((key) => ({ key, kind: 'put' }))),
  );
  for (const batches of [[a!, { ...b!, position: null }], [a!, b!, { ...e!, position: null }], [g!]]) {
    const writer = await KafkaLogAppender.open({
      kafka: { brokers },
      topic: topicName(cluster, 'tokyo'),
      origin: source.origin,
      originName: 'tokyo',
      codec: changeCodec(),
      settings: {},
    });
    await writer.append(batches);
    await writer.close();
  }
}

/** Runs an example while nodes write, until it has printed as many lines as expected. */
async function printed(command: string, options: Example): Promise<string[]> {
  const { brokers } = await sharedKafka();
  const cluster = `r${randomBytes(4).toString('hex')}`;
  let running: ReturnType<typeof start> | undefined;
  const until = (count: number) =>
    (running ??= start(command, { ...options, brokers, cluster })).until(count);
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
  { file, code, brokers, cluster }: Pick<Example, 'file' | 'code'> & { brokers: string[]; cluster: string },
) {
  writeFileSync(
    join(folder, file),
    code.replace('127.0.0.1:9092', brokers[0]!).replace(/'default'/, `'${cluster}'`),
  );
  const child = spawn(command, [file], {
    cwd: folder,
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
  const until = async (count: number): Promise<void> => {
    await eventually(
      `${count} lines are printed`,
      () => child.exitCode !== null || lines().length >= count,
    ).catch((cause: unknown) => {
      throw new Error(`${(cause as Error).message}: ${output}${errors.slice(-2000)}`, { cause });
    });
    if (child.exitCode !== null) throw new Error(`it ended: ${output}${errors}`);
  };
  const stop = async (): Promise<void> => {
    child.kill('SIGKILL');
    await exited;
  };
  return { lines, until, stop, log: () => output + errors };
}

const typed = { consumer: recipe('ts', '## A consumer'), nest: recipe('ts', '### With Nest') };

/** Type-checks the examples against the sources. The test of the npm package checks the published declarations. */
async function checkTypes(): Promise<void> {
  for (const [name, { code }] of Object.entries(typed)) writeFileSync(join(folder, `${name}.mts`), code);
  const { compilerOptions } = JSON.parse(readFileSync(join(projectRoot, 'tsconfig.json'), 'utf8')) as {
    compilerOptions: { paths: Record<string, string[]> };
  };
  const paths = Object.entries({
    ...compilerOptions.paths,
    'pgquorum/kafka': ['libs/features/change-streams/consumer/index.ts'],
  }).map(([name, [path]]) => [name, [join(projectRoot, path!)]]);
  const config = {
    compilerOptions: { ...compilerOptions, rootDir: '/', paths: Object.fromEntries(paths) as object },
    include: ['*.mts'],
  };
  writeFileSync(join(folder, 'tsconfig.json'), JSON.stringify(config));
  const tsc = join(projectRoot, 'node_modules/typescript/bin/tsc');
  expect(await run(process.execPath, [tsc, '-p', folder])).toMatchObject({ code: 0, stdout: '' });
}

const javaScript = (code: string): string =>
  transformSync(code, {
    jsc: {
      target: 'es2022',
      parser: { syntax: 'typescript', decorators: true },
      transform: { legacyDecorator: true },
    },
  }).code;

describeWithKafka('the recipes for consumers', () => {
  beforeAll(() => {
    folder = mkdtempSync(join(tmpdir(), 'pgquorum-recipe-'));
    mkdirSync(join(folder, 'node_modules'));
    symlinkSync(projectRoot, join(folder, 'node_modules/pgquorum'));
    for (const name of ['@nestjs', '@types', 'kafkajs', 'protobufjs'])
      symlinkSync(join(projectRoot, 'node_modules', name), join(folder, 'node_modules', name));
  });

  afterAll(() => rmSync(folder, { recursive: true, force: true }));

  test('those in TypeScript have the right types', checkTypes);

  test.each([
    ['with pgquorum/kafka', typed.consumer, writeOnTwoNodes],
    ['with Nest', typed.nest, writeCompressed],
    ['for whole transactions', recipe('js', '### Whole transactions'), writeWithCrashes],
  ])('%s', async (_, { code, expected }, write) => {
    const example = { file: 'program.mjs', code: javaScript(code), lines: expected.length, write };
    expect(await printed(process.execPath, example)).toEqual(expected);
  });

  test('Nest without keepBinary says what is wrong, calls no handler, and stays at the message', async () => {
    const { brokers } = await sharedKafka();
    const cluster = `r${randomBytes(4).toString('hex')}`;
    await using tokyo = await Origin.open({ brokers, cluster, name: 'tokyo', number: 1 });
    await tokyo.write({ key: 'a', title: 'first', hlc: 200n });
    const code = javaScript(
      typed.nest.code.replace('parser: { keepBinary: true }', `consumer: { groupId: '${cluster}' }`),
    );
    const nest = start(process.execPath, { file: 'program.mjs', code, brokers, cluster });
    try {
      const refusals = (): string[] => nest.log().match(/Error when calling eachMessage.*/g) ?? [];
      await eventually('the message is refused twice', () => refusals().length >= 2);
      for (const refusal of refusals())
        expect(refusal).toMatch(/offset 0 cannot be read: .*keepBinary: true/);
      expect(nest.lines()).toEqual([]);
    } finally {
      await nest.stop();
    }
  });

  testWithPython('in Python', async () => {
    if (python.kind !== 'available') throw new Error('there is no Python');
    const { code, expected } = recipe('python');
    const proto = [
      '-I',
      join(projectRoot, 'libs/core/proto'),
      `--python_out=${folder}`,
      'pgquorum/v1/change.proto',
    ];
    expect(await run(python.python, ['-m', 'grpc_tools.protoc', ...proto])).toMatchObject({ code: 0 });
    expect(await printed(python.python, { file: 'consumer.py', code, lines: expected.length })).toEqual(
      expected,
    );
  });
});

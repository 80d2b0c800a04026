/** Python over gRPC, with the examples from the documents and other calls that such a client makes. */
import { execFile } from 'node:child_process';
import { promisify } from 'node:util';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { pythonGuide, readmeCluster, type ReadmeCluster } from './readme-cluster.ts';

const python = await pythonWith('kafka', ['kafka-python', 'grpcio-tools']);
if (python.kind === 'unavailable') process.stderr.write(`skipped: the README's Python (${python.reason})\n`);
const describeWithPython = python.kind === 'available' ? describe : describe.skip;

describeWithPython('Python over gRPC', () => {
  let cluster: ReadmeCluster;
  beforeAll(async () => {
    cluster = await readmeCluster();
    await cluster.shell(cluster.command('collections create docs'));
  });
  afterAll(async () => cluster?.[Symbol.asyncDispose]());

  async function run(...args: string[]): Promise<string> {
    if (python.kind === 'unavailable') throw new Error(python.reason);
    return (await promisify(execFile)(python.python, args, { cwd: projectRoot })).stdout.trim();
  }

  test('imports and exports', async () => {
    const code = cluster.block('python', pythonGuide, 'import grpc');
    const expected = [...code.matchAll(/^# (.*)$/gm)].map(([, line]) => line);
    expect((await run('-c', code)).split('\n')).toEqual(expected);
  });

  test('hears of errors, deadlines, streams and health by what it generates from the .proto files', async () => {
    const printed = await run('test/features/attach/foreign-clients/generated.py', cluster.grpcAddress);
    expect(JSON.parse(printed)).toEqual({
      health: 'SERVING',
      written: ['generated'],
      refused: ['NOT_FOUND', 'collection_not_found'],
      late: ['DEADLINE_EXCEEDED'],
      event: { type: 'throttled', happened: 'limit-set' },
      change: ['docs', 'followed'],
    });
  });
});

/** `pgquorum/testcontainers`, in TypeScript and in Python, and the guide's examples as they are printed. */
import { beforeAll, describe, expect, test } from '@jest/globals';
import { Kafka, logLevel } from 'kafkajs';
import { dockerProblem, projectImage, testImage } from '#testing/docker-images.ts';
import { skipped } from '#testing/variables.ts';
import { PgquorumContainer } from '../../libs/fixtures/testcontainers.ts';
import {
  blocksOfGuide,
  expectPythonToPass,
  expectToPass,
  fixtureContract,
  pythonForFixtures,
} from '../fixtures/contract.ts';

// The image of testcontainers' reaper is not available on every machine.
process.env['TESTCONTAINERS_RYUK_DISABLED'] ??= 'true';

const problem = skipped.has('containers') ? 'PGQUORUM_TEST_SKIP names them' : await dockerProblem();
if (problem !== undefined) process.stderr.write(`skipped: the module for testcontainers (${problem})\n`);
const python = problem === undefined ? await pythonForFixtures() : undefined;
const describeWithDocker = problem === undefined ? describe : describe.skip;
const testWithPython = python?.kind === 'available' ? test : test.skip;

describeWithDocker('in containers', () => {
  let image: string;
  let kafka: string;
  beforeAll(async () => {
    [image, kafka] = await Promise.all([projectImage(), testImage('kafka')]);
  }, 1_800_000);

  describe('with Kafka', () => {
    const started = fixtureContract(() => new PgquorumContainer(image, { kafka }).start());

    test('a consumer outside reads the changes of each node', async () => {
      const admin = new Kafka({ brokers: [...started().kafkaBrokers], logLevel: logLevel.NOTHING }).admin();
      await admin.connect();
      try {
        const topics = (await admin.listTopics()).filter((topic) => /\.n\d$/.test(topic));
        expect(topics).toHaveLength(3);
        for (const topic of topics)
          expect(Number((await admin.fetchTopicOffsets(topic))[0]!.high)).toBeGreaterThan(0);
      } finally {
        await admin.disconnect();
      }
    });
  });

  test('a start with a wrong option says what is wrong', async () => {
    const starting = new PgquorumContainer(image, { roundTripMs: 900 }).start();
    await expect(starting).rejects.toThrow('milliseconds from 0 to 500');
  });

  test('the guide tests the failure of a region', () =>
    expectToPass(blocksOfGuide('js')[0]!.replace(`Container('pgquorum'`, `Container('${image}'`)));

  testWithPython('the Python module has the same methods, also with Kafka', () =>
    expectPythonToPass(
      python?.kind === 'available' ? python.python : '',
      blocksOfGuide('python')[0]!.replace('Container("pgquorum"', `Container("${image}", kafka="${kafka}"`),
    ),
  );
});

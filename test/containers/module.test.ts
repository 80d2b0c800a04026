/** `@pgquorum/testcontainers`, in TypeScript and in Python, and the guide's examples as they are printed. */
import { existsSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { Kafka, logLevel } from 'kafkajs';
import { dockerProblem, projectImage, testImage } from '#testing/docker-images.ts';
import { skipped } from '#testing/variables.ts';
import { PgquorumContainer } from '../../libs/fixtures/testcontainers.ts';
import { UserProject } from '../deployment/user-project.ts';
import { example } from '../documents/examples.ts';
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

  describe('the package, from its tarball in an empty project', () => {
    let project: UserProject;
    const withImage = (code: string): string => code.replace(`Container('pgquorum'`, `Container('${image}'`);
    beforeAll(async () => {
      project = new UserProject();
      const client = await project.pack('client', 'typescript');
      await project.install(client, await project.pack('testcontainers', 'testcontainers'));
    }, 900_000);
    afterAll(() => project[Symbol.dispose]());

    test('it needs only the client and testcontainers, until a test runs SQL', async () => {
      const has = (name: string): boolean => existsSync(join(project.folder, 'node_modules', name));
      expect(['testcontainers', 'pg', 'pgquorum'].filter(has)).toEqual(['testcontainers']);
      const { code, expected } = example('clients/testcontainers/README.md', 0);
      const errors = `import { PgquorumError } from '@pgquorum/client';
        console.log(await cluster.client.collections.get('none').catch((error) => error instanceof PgquorumError));
        await cluster.query('n1', 'select').catch(({ message }) => console.log(message));
        await cluster.stop();`;
      expect(await project.print(withImage(code).replace('await cluster.stop();', errors))).toEqual([
        ...expected,
        'true',
        expect.stringContaining('need the package pg'),
      ]);
    });

    test('its types need no other package', async () => {
      writeFileSync(
        join(project.folder, 'app.mts'),
        `import { PgquorumContainer } from '@pgquorum/testcontainers';
        const cluster = await new PgquorumContainer('pgquorum').start();
        // @ts-${'expect-error'} there is no such level
        await cluster.client.vectors.upsert('docs', [], { consistency: 'most' });`,
      );
      await project.checkTypes('app.mts', '--types', 'node');
    });

    test('the guide tests the failure of a region', async () => {
      await project.install('pg@8');
      await expectToPass(withImage(blocksOfGuide('js')[0]!), project.folder);
    });
  });

  testWithPython('the Python module has the same methods, also with Kafka', () =>
    expectPythonToPass(
      python?.kind === 'available' ? python.python : '',
      blocksOfGuide('python')[0]!.replace('Container("pgquorum"', `Container("${image}", kafka="${kafka}"`),
    ),
  );
});

/** Topics that somebody else has created, on a broker that gives pgquorum only the rights that the manual lists. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import kafkajs, { type IResourceConfigEntry } from 'kafkajs';
import { ensureTopic } from '#core/changelog/index.kafka.ts';
import { startKafka, type KafkaBroker } from '#testing/broker.kafka.ts';
import { eventually } from '#testing/wait.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { withAdmin } from './kafka-log-fixture.ts';

const { AclOperationTypes, AclPermissionTypes, AclResourceTypes, ResourcePatternTypes } = kafkajs;

describeWithKafka('without the right to configure topics', () => {
  let broker: KafkaBroker;
  beforeAll(async () => {
    const properties = {
      'authorizer.class.name': 'org.apache.kafka.metadata.authorizer.StandardAuthorizer',
      'allow.everyone.if.no.acl.found': 'true',
    };
    broker = await startKafka({ properties });
  });
  afterAll(() => broker?.[Symbol.asyncDispose]());

  /** Returns the commands that pgquorum has recommended in a warning. */
  async function openTableTopic(topic: string, configEntries: IResourceConfigEntry[]): Promise<string[]> {
    const kafka = { brokers: broker.brokers };
    const { DESCRIBE, READ, WRITE, DESCRIBE_CONFIGS } = AclOperationTypes;
    const acl = [DESCRIBE, READ, WRITE, DESCRIBE_CONFIGS].map((operation) => ({
      resourceType: AclResourceTypes.TOPIC,
      resourceName: topic,
      resourcePatternType: ResourcePatternTypes.LITERAL,
      principal: 'User:ANONYMOUS',
      host: '*',
      operation,
      permissionType: AclPermissionTypes.ALLOW,
    }));
    await withAdmin({ kafka }, async (admin) => {
      await admin.createTopics({ waitForLeaders: false, topics: [{ topic, configEntries }] });
      await admin.createAcls({ acl });
      const filter = { ...acl[0]!, operation: AclOperationTypes.ANY };
      await eventually(
        'the broker knows the rights',
        async () => (await admin.describeAcls(filter)).resources[0]?.acls.length === acl.length,
      );
    });
    const commands: string[] = [];
    const unsafe = ({ command }: { command: string }): void => void commands.push(command);
    await ensureTopic(kafka, topic, { compacted: { partitions: 1 } }, { unsafe });
    return commands;
  }

  test("a table topic with the brokers' default policy is refused, because it would lose old rows", async () => {
    await expect(openTableTopic('deleting', [])).rejects.toMatchObject({
      code: 'preflight_failed',
      detail: expect.stringMatching(/deletes old messages.*--add-config .*cleanup\.policy=compact/),
    });
  });

  test('a compacted one is used, with a warning for the options that it lacks', async () => {
    expect(await openTableTopic('compacted', [{ name: 'cleanup.policy', value: 'compact' }])).toEqual([
      expect.stringContaining('flush.messages=1'),
    ]);
  });
});

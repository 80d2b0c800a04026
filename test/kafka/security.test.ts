/** Kafka with TLS and SASL. The settings must provide what a broker requires, and wrong settings must be reported. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { randomUUID } from 'node:crypto';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { TopicConnection } from '#core/changelog/kafka/client.kafka.ts';
import { kafkaAddress } from '#core/changelog/kafka/address.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { run } from '#local-cluster/process.ts';
import { loadSettings, readSettings } from '#testing/settings.ts';
import { secretsOf } from '#core/platform/secrets/secrets.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { startKafka, type KafkaBroker } from '#testing/broker.kafka.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { consumeChanges } from '#features/change-streams/consumer/index.ts';
import { BatchSource } from '../changelog/log-batches.ts';
import { beginning, openReader, openAppender } from './kafka-log-fixture.ts';
import { SecretFolder } from '../security/secret-folder.ts';

const kafka = await kafkaAvailable();
const openssl = await run('openssl', ['version']).catch(() => null);
const unavailable =
  kafka.kind === 'unavailable' ? kafka.reason : openssl === null ? 'there is no openssl' : undefined;
if (unavailable !== undefined) process.stderr.write(`skipped: Kafka behind TLS and SASL (${unavailable})\n`);
const describeWithKafka = unavailable === undefined ? describe : describe.skip;

const settings = (extra: Record<string, string>) =>
  loadSettings({ PGQUORUM_KAFKA_BROKERS: '127.0.0.1:1', ...extra });
const refusal = (extra: Record<string, string>): unknown => {
  try {
    return kafkaAddress(settings(extra));
  } catch (cause) {
    return cause;
  }
};

test('settings that do not go together are refused with what is missing, and a password is never repeated', () => {
  const secret = { PGQUORUM_KAFKA_SASL_USERNAME: 'u', PGQUORUM_KAFKA_SASL_PASSWORD: 'hidden-word' };
  const cases: [Record<string, string>, RegExp][] = [
    [{ PGQUORUM_KAFKA_SASL_MECHANISM: 'scram-sha-256' }, /needs PGQUORUM_KAFKA_SASL_USERNAME/],
    [secret, /need PGQUORUM_KAFKA_SASL_MECHANISM/],
    [{ ...secret, PGQUORUM_KAFKA_SASL_MECHANISM: 'plain' }, /needs PGQUORUM_KAFKA_TLS=on/],
    [{ PGQUORUM_KAFKA_TLS_CA_FILE: '/ca.pem' }, /needs PGQUORUM_KAFKA_TLS=on/],
    [{ PGQUORUM_KAFKA_TLS: 'on', PGQUORUM_KAFKA_TLS_KEY_FILE: '/key.pem' }, /must be set together/],
    [{ PGQUORUM_KAFKA_TLS: 'on', PGQUORUM_KAFKA_TLS_CA_FILE: '/nowhere/ca.pem' }, /CA_FILE: ENOENT/],
  ];
  for (const [variables, expected] of cases) {
    const found = refusal(variables);
    expect(found).toMatchObject({ code: 'settings_invalid', detail: expect.stringMatching(expected) });
    expect(String(found)).not.toContain('hidden-word');
  }
  expect(refusal({})).toEqual({ brokers: ['127.0.0.1:1'], security: {} });
  expect(refusal({ PGQUORUM_KAFKA_TLS: 'on' })).toMatchObject({ security: { tls: {} } });
});

describeWithKafka('with a broker that asks for it', () => {
  let broker: KafkaBroker;
  let folder: string;
  let ports: { scram: number; tls: number; both: number };
  const file = (name: string): string => join(folder, name);

  /** Creates a self-signed certificate for both a server and a client. */
  async function certify(name: string): Promise<void> {
    const options =
      `req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=${name} -addext subjectAltName=IP:127.0.0.1,` +
      'DNS:localhost';
    const made = await run('openssl', [
      ...options.split(' '),
      '-keyout',
      file(`${name}.key`),
      '-out',
      file(`${name}.crt`),
    ]);
    expect([made.code, made.code === 0 ? '' : made.stderr]).toEqual([0, '']);
    const pem = [`${name}.key`, `${name}.crt`].map((part) => readFileSync(file(part), 'utf8')).join('');
    writeFileSync(file(`${name}.pem`), pem);
  }

  beforeAll(async () => {
    folder = mkdtempSync(join(tmpdir(), 'pgquorum-tls-'));
    await Promise.all(['broker', 'client'].map(certify));
    const [scram = 0, tls = 0, both = 0] = await freePorts(3);
    ports = { scram, tls, both };
    const pem = (listener: string) => ({
      [`listener.name.${listener}.ssl.keystore.type`]: 'PEM',
      [`listener.name.${listener}.ssl.keystore.location`]: file('broker.pem'),
      [`listener.name.${listener}.ssl.truststore.type`]: 'PEM',
      [`listener.name.${listener}.ssl.truststore.location`]: file('client.crt'),
    });
    const security = 'org.apache.kafka.common.security';
    broker = await startKafka({
      listeners: { SASL_PLAINTEXT: scram, SSL: tls, SASL_SSL: both },
      scram: ['SCRAM-SHA-512=[name=alice,password=wonderland]'],
      properties: {
        'listener.name.sasl_plaintext.sasl.enabled.mechanisms': 'SCRAM-SHA-512',
        'listener.name.sasl_ssl.sasl.enabled.mechanisms': 'PLAIN',
        'listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config': `${security}.scram.ScramLoginModule required;`,
        'listener.name.sasl_ssl.plain.sasl.jaas.config':
          `${security}.plain.PlainLoginModule ` + 'required user_bob="builder";',
        ...pem('ssl'),
        ...pem('sasl_ssl'),
        'listener.name.ssl.ssl.client.auth': 'required',
      },
    });
  });

  afterAll(async () => {
    await broker?.[Symbol.asyncDispose]();
    rmSync(folder, { recursive: true, force: true });
  });

  const log = (port: number, extra: Record<string, string>) => {
    const address = kafkaAddress(settings({ ...extra, PGQUORUM_KAFKA_BROKERS: `127.0.0.1:${port}` }));
    return {
      kafka: { ...address, brokers: [...address.brokers] },
      topic: `pgquorum.test.${randomUUID()}`,
      source: new BatchSource(),
    };
  };
  const alice = {
    PGQUORUM_KAFKA_SASL_MECHANISM: 'scram-sha-512',
    PGQUORUM_KAFKA_SASL_USERNAME: 'alice',
    PGQUORUM_KAFKA_SASL_PASSWORD: 'wonderland',
  };
  const bob = {
    PGQUORUM_KAFKA_SASL_MECHANISM: 'plain',
    PGQUORUM_KAFKA_SASL_USERNAME: 'bob',
    PGQUORUM_KAFKA_SASL_PASSWORD: 'builder',
  };
  const tls = () => ({ PGQUORUM_KAFKA_TLS: 'on', PGQUORUM_KAFKA_TLS_CA_FILE: file('broker.crt') });
  const certificate = () => ({
    PGQUORUM_KAFKA_TLS_CERT_FILE: file('client.crt'),
    PGQUORUM_KAFKA_TLS_KEY_FILE: file('client.key'),
  });

  async function roundTrip(port: number, extra: Record<string, string>): Promise<void> {
    const made = log(port, extra);
    const writer = await openAppender(made);
    await writer.append([made.source.batch([{ key: 'k', kind: 'put', size: 100 }])]);
    const signal = AbortSignal.timeout(60_000);
    for await (const { changes } of openReader(made).read({ from: beginning, signal })) {
      expect(changes).toMatchObject([{ kind: 'write', key: ['k'] }]);
      return;
    }
    throw new Error('nothing was read');
  }

  test('changes pass through SASL with SCRAM, TLS with a client certificate, and both with PLAIN', async () => {
    await roundTrip(ports.scram, alice);
    await roundTrip(ports.tls, { ...tls(), ...certificate() });
    await roundTrip(ports.both, { ...tls(), ...bob });
  });

  test('an address that is in use gets a new password and a new authority from their files', async () => {
    const files = new SecretFolder(folder, {
      PGQUORUM_KAFKA_SASL_PASSWORD: 'expired',
      ca: readFileSync(file('client.crt'), 'utf8'),
    });
    const env = {
      ...bob,
      PGQUORUM_KAFKA_BROKERS: `127.0.0.1:${ports.both}`,
      PGQUORUM_KAFKA_TLS: 'on',
      PGQUORUM_KAFKA_TLS_CA_FILE: join(files.path, 'ca'),
      PGQUORUM_SECRETS_DIR: files.path,
    };
    const read = readSettings(env, { file: null });
    using _watch = secretsOf(read).watch(createLogger({ app: 'test', level: 'silent' }));
    const connection = new TopicConnection(kafkaAddress(read), 'unused');
    using _connection = { [Symbol.dispose]: () => connection.destroy() };
    await expect(connection.admin()).rejects.toThrow();
    files.update({ PGQUORUM_KAFKA_SASL_PASSWORD: 'builder', ca: readFileSync(file('broker.crt'), 'utf8') });
    await eventually('the broker accepts the login', () => connection.admin());
  });

  // Each connection asks all listed brokers, and closes the clients of the slower ones.
  test('a connection that is closed at any moment of its login ends its request', async () => {
    for (const { kafka, topic } of [log(ports.scram, alice), log(ports.both, { ...tls(), ...bob })])
      for (let afterMs = 0; afterMs < 60; afterMs += 1) {
        const connection = new TopicConnection(kafka, topic);
        let isSettled = false;
        void Promise.allSettled([connection.admin()]).then(() => (isSettled = true));
        await sleep(afterMs);
        connection.destroy();
        await eventually(`the request has ended after ${afterMs} ms`, () => isSettled, { withinMs: 5000 });
      }
    // The broker still computes the handshakes of these connections. Those of the next tests would time out meanwhile.
    await eventually(
      'the broker serves again',
      async () => (await roundTrip(ports.both, { ...tls(), ...bob }), true),
      longWait,
    );
  });

  test('consumeChanges ends if its password is wrong, instead of trying again', async () => {
    const sasl = { mechanism: 'scram-sha-512', username: 'alice', password: 'looking-glass' } as const;
    const kafka = { brokers: [`127.0.0.1:${ports.scram}`], sasl, logCreator: () => () => undefined };
    await expect(consumeChanges({ kafka, groupId: 'g', onChange: () => undefined })).rejects.toThrow(
      /authentication/i,
    );
  });

  test('refuses a wrong password, an unknown authority, a missing certificate and a missing login', async () => {
    const refused: [number, Record<string, string>, RegExp][] = [
      [ports.scram, { ...alice, PGQUORUM_KAFKA_SASL_PASSWORD: 'looking-glass' }, /[Aa]uthentication/],
      [ports.scram, {}, /closed|ECONNRESET|disconnected/i],
      [ports.both, { ...bob, PGQUORUM_KAFKA_TLS: 'on' }, /self-signed certificate/],
      [ports.tls, tls(), /certificate|closed|ECONNRESET|alert/i],
    ];
    for (const [port, extra, reason] of refused) {
      const error: unknown = await openAppender(log(port, extra)).catch((cause: unknown) => cause);
      expect(error).toMatchObject({ code: 'not_ready', detail: expect.stringMatching(reason) });
      expect(String(error)).not.toContain('looking-glass');
    }
  });
});

/**
 * Creates the Kafka address from the settings, with TLS and authentication. Throws `settings_invalid` if settings
 * contradict each other. Each new connection gets the current certificates and password.
 */
import { secretsOf } from '../../platform/secrets/secrets.ts';
import type { Settings } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { KafkaAddress } from './client.kafka.ts';

export function kafkaAddress(settings: Settings): KafkaAddress {
  const tls = tlsOf(settings);
  const sasl = saslOf(settings);
  return {
    brokers: settings.kafkaBrokers ?? [],
    security: { ...(tls === null ? {} : { tls }), ...(sasl === null ? {} : { sasl }) },
  };
}

function tlsOf(settings: Settings) {
  const { kafkaTls, kafkaTlsCaFile: ca, kafkaTlsCertFile: cert, kafkaTlsKeyFile: key } = settings;
  const files = Object.values({ ca, cert, key }).filter((file) => file !== undefined);
  if (kafkaTls === 'off') {
    if (files.length > 0) throw invalid('PGQUORUM_KAFKA_TLS_*_FILE needs PGQUORUM_KAFKA_TLS=on');
    return null;
  }
  if ((cert === undefined) !== (key === undefined))
    throw invalid('PGQUORUM_KAFKA_TLS_CERT_FILE and PGQUORUM_KAFKA_TLS_KEY_FILE must be set together');
  const reloaded = secretsOf(settings).tls('kafka');
  // The library keeps this object, and copies its properties whenever it opens a socket.
  return {
    get ca() {
      return reloaded.current.ca;
    },
    get cert() {
      return reloaded.current.cert;
    },
    get key() {
      return reloaded.current.key;
    },
  };
}

function saslOf(settings: Settings): NonNullable<KafkaAddress['security']>['sasl'] | null {
  const { kafkaTls, kafkaSaslMechanism: mechanism } = settings;
  const { kafkaSaslUsername: username, kafkaSaslPassword: password } = settings;
  if (mechanism === undefined) {
    if (username !== undefined || password !== undefined)
      throw invalid('PGQUORUM_KAFKA_SASL_USERNAME and _PASSWORD need PGQUORUM_KAFKA_SASL_MECHANISM');
    return null;
  }
  if (username === undefined || password === undefined)
    throw invalid(
      `PGQUORUM_KAFKA_SASL_MECHANISM=${mechanism} needs PGQUORUM_KAFKA_SASL_USERNAME and PGQUORUM_KAFKA_SASL_PASSWORD`,
    );
  if (mechanism === 'plain' && kafkaTls === 'off')
    throw invalid(
      'PGQUORUM_KAFKA_SASL_MECHANISM=plain sends the password unencrypted and needs PGQUORUM_KAFKA_TLS=on',
    );
  const reloaded = secretsOf(settings).settings;
  return {
    mechanism: kafkaNames[mechanism],
    username: () => reloaded.current.kafkaSaslUsername ?? username,
    password: () => reloaded.current.kafkaSaslPassword ?? password,
  };
}

const kafkaNames = {
  plain: 'PLAIN',
  'scram-sha-256': 'SCRAM-SHA-256',
  'scram-sha-512': 'SCRAM-SHA-512',
} as const;

const invalid = (detail: string): PgquorumError => new PgquorumError('settings_invalid', detail);

/** The text for a Kafka error. Health checks recognize it by `kafkaProblemPattern`. */
export const kafkaProblem = (topic: string, { message }: Error): string =>
  `Kafka, topic ${topic}: ${message}`;
export const kafkaProblemPattern = /Kafka, topic [^:]+: .*/;

/** Skips tests on a machine that cannot run Kafka. `kafkaAvailable` prints why. */
import { describe } from '@jest/globals';
import { kafkaAvailable } from '#testing/kafka-jars.ts';

export const describeWithKafka = (await kafkaAvailable()).kind === 'available' ? describe : describe.skip;

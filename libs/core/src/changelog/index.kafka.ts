/** Other folders import changelog/ through this file. These parts talk to Kafka. */
export type { KafkaObserver } from './kafka/client.kafka.ts';
export { KafkaLogReader } from './kafka/reader.kafka.ts';
export { deleteTopics, topicEnd, topicEndIfAny } from './kafka/topic.kafka.ts';
export { KafkaLogWriter } from './kafka/writer.kafka.ts';

export { KafkaSource } from './streams/source.kafka.ts';

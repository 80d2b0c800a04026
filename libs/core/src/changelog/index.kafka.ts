/** Other folders import changelog/ through this file. These parts talk to Kafka. */
export { AcknowledgedOffsets } from './kafka/acknowledged.ts';
export { fetchMessages } from './kafka/fetch.kafka.ts';
export { encodeBatch, isTooLarge, KafkaProducer } from './kafka/producer.kafka.ts';
export {
  kafkaLibrary,
  TopicConnection,
  type KafkaAddress,
  type KafkaObserver,
} from './kafka/client.kafka.ts';
export { KafkaLogReader } from './kafka/reader.kafka.ts';
export {
  deleteTopics,
  ensureTopic,
  heldPositions,
  inspectTopic,
  topicEnd,
  topicEndIfAny,
  translate,
} from './kafka/topic.kafka.ts';
export { KafkaLogAppender } from './kafka/appender.kafka.ts';

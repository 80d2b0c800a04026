/** Other folders import changelog/ through this file. These parts talk to Kafka. */
export { TopicConnection, type KafkaAddress, type KafkaObserver } from './kafka/client.kafka.ts';
export { KafkaLogReader } from './kafka/reader.kafka.ts';
export {
  deleteTopics,
  heldPositions,
  inspectTopic,
  topicEnd,
  topicEndIfAny,
  translate,
} from './kafka/topic.kafka.ts';
export { KafkaLogAppender } from './kafka/appender.kafka.ts';

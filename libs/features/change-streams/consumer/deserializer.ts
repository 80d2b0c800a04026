/**
 * A deserializer for the Kafka transport of @nestjs/microservices. It fits Nest's `Deserializer` interface, but imports
 * nothing from Nest.
 */
import { addCodecs } from './compression.kafka.ts';
import { decodeMessage, type Message, type ReceivedMessage } from './message.ts';

export class ChangeDeserializer {
  constructor() {
    addCodecs();
  }

  /** Throws a `MessageError` if the message is damaged. Nest then does not commit its offset. */
  deserialize(message: ReceivedMessage): { pattern: string; data: Message } {
    return { pattern: message.topic, data: decodeMessage(message) };
  }
}

import { dotText } from '#core/model/clocks/dot.ts';
import type { Message } from './message.ts';

/** In a transaction, capture publishes only the last version of each key and the last state of each record. */
export function lastOfEach(messages: readonly Message[]): Message[] {
  const last = new Map<string, Message>();
  for (const message of messages)
    last.set(
      message.kind === 'write' ? message.key : `${message.key} ${dotText(message.record.loser.dot)}`,
      message,
    );
  return [...last.values()];
}

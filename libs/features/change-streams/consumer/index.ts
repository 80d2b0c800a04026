/**
 * For consumers of a cluster's topics: `import { consumeChanges } from 'pgquorum/kafka'`. This module needs only the
 * brokers, and loads nothing of the gateway or the replicator. docs/guides/changes.md#kafka describes it.
 */
export { consumeChanges, GapError, type ConsumeOptions } from './consumer.kafka.ts';
export { ChangeDeserializer } from './deserializer.ts';
export {
  MessageError,
  topicsOf,
  type ChangeVersion,
  type ConflictMessage,
  type Delete,
  type Gap,
  type Message,
  type RowChange,
  type Skipped,
  type Upsert,
  type VectorRow,
} from './message.ts';
export { MemoryVersions, type VersionStore } from './versions.ts';

/** Other folders import changelog/ through this file. None of these parts talks to a server. */
export { lsnFromText, lsnText } from './lsn.ts';
export type { ChangeLogReader, ChangeLogAppender, HeldPositions } from './port.ts';

export { jsonValue, numericBytes, numericText } from './encoding/json-value.ts';
export type { Commit, TransactionPlace } from './encoding/message.ts';
export { BackwardBytes } from './encoding/backward-bytes.ts';
export { SharedHeaders, type Codec } from './encoding/record-batch.ts';
export { TransactionPlaces, type PlacedChange } from './encoding/transaction-places.ts';

export { FetchQueue } from './kafka/fetch-queue.ts';
export { offsetOf, type TopicExtent } from './kafka/offset-position.ts';
export { messageBytesMax } from './kafka/topic-settings.ts';

export { hasSeen, parsePgoutput, Tuple, type PgoutputMessage, type Relation } from './wal/pgoutput.ts';
export { isKeyType, readKeyText } from './wal/values.ts';

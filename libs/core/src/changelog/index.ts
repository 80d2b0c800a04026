/** Other folders import changelog/ through this file. None of these parts talks to a server. */
export { lsnFromText, lsnText } from './lsn.ts';
export type { ChangeLogReader, ChangeLogWriter } from './port.ts';

export { DebeziumEncoder, type DebeziumOptions } from './encoding/debezium.ts';
export { jsonValue, numericBytes, numericText } from './encoding/json-value.ts';
export type { Commit } from './encoding/message.ts';
export { TransactionPlaces, type PlacedChange } from './encoding/transaction-places.ts';

export { offsetOf } from './kafka/offset-position.ts';

export { ChangeChannel } from './streams/channel.ts';
export { positionText, type StreamPosition } from './streams/position.ts';
export { ChangeStreams, type ChangeStep } from './streams/streams.ts';

export { parsePgoutput, Tuple, type PgoutputMessage, type Relation } from './wal/pgoutput.ts';
export { isKeyType, readKeyText } from './wal/values.ts';

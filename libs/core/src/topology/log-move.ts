/** The decision that a cluster moves its change log from the WAL to Kafka (membership/log-move/move.pg.ts). Pure. */
import type { Topology } from './topology.ts';

export const logMoveSetting = 'change-log';

/** True from the decision on, also after the move has ended. False in a cluster that was initialized with Kafka. */
export const movesToKafka = ({ settings }: Pick<Topology, 'settings'>): boolean =>
  settings.get(logMoveSetting)?.value === 'kafka';

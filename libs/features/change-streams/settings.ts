import type { SettingKit, ValuesOf } from '#core/platform/config/settings.ts';

export const settings = ({ setting, commaList, integer, MIB }: SettingKit) => ({
  tableTopicsBrokers: setting(
    'PGQUORUM_TABLE_TOPICS_BROKERS',
    commaList,
    undefined,
    'Comma-separated list of host:port. The replicators publish table topics there, also if the nodes replicate by ' +
      'WAL. If this is not set, they use PGQUORUM_KAFKA_BROKERS.',
  ),
  changesKeptBytes: setting(
    'PGQUORUM_CHANGES_KEPT_BYTES',
    integer(MIB, 1024 * 1024 * MIB),
    1024 * MIB,
    'How much WAL each node keeps so that clients can resume change streams. A node keeps none before the first ' +
      'stream. With Kafka, the topics keep the changes instead.',
    { unit: 'bytes' },
  ),
});

declare module '#core/platform/config/settings.ts' {
  interface Settings extends ValuesOf<ReturnType<typeof settings>> {}
}

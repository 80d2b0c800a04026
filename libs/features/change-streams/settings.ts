import type { SettingKit, ValuesOf } from '#core/platform/config/settings.ts';
import { changeFormats } from '#core/model/names.ts';

export const settings = ({ setting, z, integer, MIB }: SettingKit) => ({
  changeFormat: setting(
    'PGQUORUM_CHANGE_FORMAT',
    z.enum(changeFormats),
    'protobuf',
    'Only with Kafka: with any value except `protobuf`, pgquorum also publishes every change as JSON in this ' +
      'format, in a second topic for each change topic.',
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

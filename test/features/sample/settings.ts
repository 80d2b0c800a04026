/** Every program loads this file at its start, so it imports only types. The kit has the schemas. */
import type { SettingKit, ValuesOf } from '#core/platform/config/settings.ts';

export const settings = ({ setting, integer }: SettingKit) => ({
  sampleIntervalMs: setting(
    'PGQUORUM_SAMPLE_INTERVAL_MS',
    integer(100, 86_400_000),
    3_600_000,
    'How often a replicator counts the large objects of its nodes.',
    { unit: 'ms' },
  ),
});

// This makes each of these settings a typed field of `Settings`.
declare module '#core/platform/config/settings.ts' {
  interface Settings extends ValuesOf<ReturnType<typeof settings>> {}
}

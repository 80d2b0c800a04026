import type { SettingKit, ValuesOf } from '#core/platform/config/settings.ts';

export const settings = ({ setting, integer }: SettingKit) => ({
  transactionLockTimeoutMs: setting(
    'PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS',
    integer(10, 300_000),
    2000,
    'How long a transaction waits for a lock, at least. This also ends deadlocks between nodes.',
    { unit: 'ms' },
  ),
});

declare module '#core/platform/config/settings.ts' {
  interface Settings extends ValuesOf<ReturnType<typeof settings>> {}
}

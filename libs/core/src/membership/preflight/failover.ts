/** Says what a node with a standby lacks, so that a failover needs no resync (identity/promoted.pg.ts). Pure. */
import type { Finding, ServerFacts, StandbyFacts } from './facts.ts';

type Found = Omit<Finding, 'node'>;

const needsResync = 'after a failover, the node is resynced in both directions';

const advice = (check: string, seen: string, remedy: string): Found => ({
  check,
  severity: 'advice',
  seen,
  why: `${needsResync}. ${remedy} (docs/operating/upgrades.md#upgrades-and-failovers-of-postgres)`,
  // No SQL is offered: the settings name standbys or are set on them, so whoever manages the standbys has to change
  // them.
  fix: null,
});

export function failoverFindings({ version, settings, standbys }: ServerFacts): Found[] {
  const isEmpty = (name: string): boolean => (settings[name]?.value ?? '') === '';
  const absent = standbys.absent.map((slot): Found => ({
    check: 'standby_absent',
    severity: 'warning',
    seen: `synchronized_standby_slots names the slot ${slot}, which no standby reads`,
    why: 'no change leaves the node until that standby is back, or the slot is removed from the setting',
    fix: null,
  }));
  if (standbys.count === 0 || absent.length > 0) return absent;
  if (version < 170000)
    return [
      advice('failover_slots', 'the server has a standby, and no failover slots', 'Upgrade to Postgres 17'),
    ];
  const onPrimary = [
    ['synchronous_standby_names', 'the application_name'],
    ['synchronized_standby_slots', 'the physical slot'],
  ] as const;
  return [
    ...onPrimary
      .filter(([name]) => isEmpty(name))
      .map(([name, what]) =>
        advice(name, `the server has a standby, and ${name} is empty`, `Set it to ${what} of the standby`),
      ),
    ...onStandby(standbys),
  ];
}

/**
 * Checks three settings of the standby by their effects on the primary. Each setting works only if the one before it is
 * set.
 */
function onStandby({ withSlot, withFeedback, synchronizing }: StandbyFacts): Found[] {
  if (withSlot === 0)
    return [
      advice('primary_slot_name', 'no standby reads a physical slot', 'Set primary_slot_name on the standby'),
    ];
  if (withFeedback === 0)
    return [
      advice(
        'hot_standby_feedback',
        'no standby sends feedback',
        'Turn hot_standby_feedback on on the standby',
      ),
    ];
  if (synchronizing > 0) return [];
  const remedy = 'On the standby, turn sync_replication_slots on, and name a dbname in primary_conninfo';
  return [advice('sync_replication_slots', 'no standby synchronizes the slots', remedy)];
}

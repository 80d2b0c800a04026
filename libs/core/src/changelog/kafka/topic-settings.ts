/**
 * The topic options that pgquorum needs so that no change is lost unnoticed. A topic that the broker or someone else
 * created may have other options. pgquorum sets an option only if nobody has set it explicitly for the topic. pgquorum
 * never changes explicit options, but reports them if they can lose changes. Pure.
 */

export interface TopicSettings {
  /** Set for a topic that keeps the last message of each key. A change log has one partition, and is not compacted. */
  readonly compacted?: { readonly partitions: number };
  /** Default: 3, or the number of brokers if there are fewer. */
  readonly replication?: number | undefined;
  /**
   * How long changes are kept at least. Default: 7 days. -1 keeps them forever. A node that was away for longer needs a
   * resync.
   */
  readonly retentionMs?: number | undefined;
}

const dayMs = 86_400_000;
const retentionMsDefault = 7 * dayMs;
/**
 * The largest message that a topic must accept. A vector with 16,000 dimensions has only 64 kB, but metadata and text
 * may be much larger.
 */
export const messageBytesMax = 64 * 1024 * 1024;

export type TopicConfig = Readonly<Record<string, string>>;

/**
 * A consumer may be away for 30 days without missing a delete. Each batch is flushed, because stock consumers do not
 * notice when a topic loses its end in a power failure and uses the offsets again.
 */
const compactedConfig = {
  'cleanup.policy': 'compact',
  'delete.retention.ms': String(30 * dayMs),
  'flush.messages': '1',
};

export const configOf = (
  { retentionMs = retentionMsDefault, compacted }: Pick<TopicSettings, 'retentionMs' | 'compacted'>,
  replicas: number,
): TopicConfig => ({
  ...(compacted === undefined
    ? { 'cleanup.policy': 'delete', 'retention.ms': String(retentionMs), 'retention.bytes': '-1' }
    : compactedConfig),
  // Retention counts from the arrival in Kafka. If it counted from the commit, changes that a long outage delayed could
  // expire before anyone read them.
  'message.timestamp.type': 'LogAppendTime',
  'max.message.bytes': String(messageBytesMax),
  // Writes continue while one Kafka replica is down. An acknowledged change is on all in-sync replicas.
  'min.insync.replicas': String(Math.max(1, replicas - 1)),
  'unclean.leader.election.enable': 'false',
  'compression.type': 'producer',
});

export interface FoundSetting {
  readonly name: string;
  readonly value: string;
  /** True if the option was set for this topic, false if it is a default of the brokers. */
  readonly isOwn: boolean;
}

export interface SettingsReview {
  readonly toSet: TopicConfig;
  /** Explicitly set options with which changes can be lost. */
  readonly unsafe: TopicConfig;
}

export function reviewSettings(found: readonly FoundSetting[], wanted: TopicConfig): SettingsReview {
  const differing = found.filter(({ name, value }) => name in wanted && value !== wanted[name]);
  const of = (settings: readonly FoundSetting[]): TopicConfig =>
    Object.fromEntries(settings.map(({ name }) => [name, wanted[name]!]));
  return {
    toSet: of(differing.filter(({ isOwn }) => !isOwn)),
    unsafe: of(differing.filter((setting) => setting.isOwn && isUnsafe(setting, wanted[setting.name]!))),
  };
}

function isUnsafe({ name, value }: FoundSetting, wanted: string): boolean {
  if (name === 'cleanup.policy') return wanted === 'compact' || value.includes('compact');
  if (name === 'unclean.leader.election.enable' || name === 'flush.messages') return true;
  if (name === 'max.message.bytes' || name === 'delete.retention.ms') return Number(value) < Number(wanted);
  // -1 means no limit.
  if (name === 'retention.ms' || name === 'retention.bytes')
    return value !== '-1' && (wanted === '-1' || Number(value) < Number(wanted));
  return false;
}

/** The command with which an operator sets these options. */
export const configCommand = (topic: string, config: TopicConfig): string =>
  `kafka-configs --alter --entity-type topics --entity-name ${topic} --add-config ${Object.entries(config)
    .map(([name, value]) => `${name}=${value}`)
    .join(',')}`;

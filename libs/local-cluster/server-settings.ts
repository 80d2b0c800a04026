/** The server settings of embedded nodes, and their form in a configuration file. */

export type ServerSettings = Readonly<Record<string, string>>;

/** The settings that replication needs on every server. Each pair of origin and target uses one slot. */
const replication: ServerSettings = {
  wal_level: 'logical',
  max_wal_senders: '40',
  max_replication_slots: '40',
  max_prepared_transactions: '40',
  track_commit_timestamp: 'on',
  // A slot keeps WAL while its peer is away. Without a limit, one dead peer would fill the disk. Beyond the limit, the
  // slot is lost and the peer resyncs.
  max_slot_wal_keep_size: '16GB',
  password_encryption: 'scram-sha-256',
  logging_collector: 'off',
  log_line_prefix: '%m [%p] %q%u@%d ',
  // Only TCP on loopback, no Unix sockets: a socket's path can have at most 107 bytes, and the path of the data folder
  // may be longer.
  unix_socket_directories: '',
};

/** For the cluster of `npm start`. Everything is durable. The sizes are for a laptop. */
export const embeddedServerSettings: ServerSettings = {
  ...replication,
  max_connections: '200',
  shared_buffers: '128MB',
  max_wal_size: '2GB',
  maintenance_work_mem: '256MB',
  checkpoint_timeout: '10min',
  log_checkpoints: 'off',
};

/**
 * For tests, with many small servers at the same time. Without fsync, a killed server loses nothing. Only a crash of
 * the machine would lose data.
 */
export const testServerSettings: ServerSettings = {
  ...replication,
  max_connections: '200',
  shared_buffers: '48MB',
  max_wal_size: '1GB',
  maintenance_work_mem: '128MB',
  log_checkpoints: 'off',
  fsync: 'off',
  log_lock_waits: 'on',
};

/**
 * Postgres 18 limits replication origins by a setting of its own, 10 by default. Older versions use
 * max_replication_slots as the limit.
 */
export function settingsForMajor(settings: ServerSettings, major: number): ServerSettings {
  return major >= 18 ? { max_active_replication_origins: '40', ...settings } : settings;
}

export function renderSettings(settings: ServerSettings): string {
  const lines = Object.entries(settings).map(([name, value]) => `${name} = '${value.replaceAll("'", "''")}'`);
  return [
    '# Written at every start. Put your own settings in postgresql.conf, below the line that includes this file.',
    ...lines,
    '',
  ].join('\n');
}

/** Locale flags for initdb. They give the same sort order and character classes on every machine. */
export function localeFlags(major: number, platform: NodeJS.Platform): string[] {
  if (major >= 17)
    return ['--encoding=UTF8', '--locale-provider=builtin', '--builtin-locale=C.UTF-8', '--locale=C'];
  return ['--encoding=UTF8', platform === 'linux' ? '--locale=C.UTF-8' : '--locale=C'];
}

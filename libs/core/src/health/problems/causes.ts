/**
 * Explains the text of an error. The health check has only the text, because another process has stored the error in a
 * table. Postgres errors are matched by their SQLSTATE where possible, since the server may write its messages in any
 * language. Pure.
 */
import { kafkaProblemPattern } from '../../changelog/kafka/address.ts';
import { actions, advise, type Advice } from '../../platform/errors/actions.ts';
import { describePrepared, howToEndPrepared } from '../../postgres/lock-owner.ts';
import { sqlStateInText } from '../../postgres/sqlstate.ts';
import type { Explanation } from './problem.ts';

export const otherwise = (why: string, next: string | Advice): Explanation => ({
  cause: 'other',
  why,
  ...advise`${next}`,
});

export const whyLateChange = (node: string): Explanation =>
  otherwise(
    `node ${node} has a schema change that the next writer lacked when it opened, so it takes no writes, and its ` +
      'later changes reach no other node',
    advise`copy out what you need, because the writes that only ${node} has will be lost; then run
      ${actions.declareLost(node)}, and add an empty database under a new name`,
  );

export const diskFull = (node: string): Explanation => ({
  cause: 'disk_full',
  why: `the disk of node ${node} is full`,
  ...advise`free space there or enlarge the disk, and pgquorum continues by itself; ${actions.lag()} shows the WAL
    that is kept for other nodes`,
});

export const readOnly = (node: string, isStandby = false): Explanation => ({
  cause: 'read_only',
  why: isStandby
    ? `the server of node ${node} is a standby`
    : `default_transaction_read_only is on for node ${node}; some providers set it when the disk is nearly full`,
  next: isStandby
    ? 'promote the server, or give pgquorum the address of the primary'
    : 'check the free disk space, then turn default_transaction_read_only off for the server, database and role',
});

export const preparedForPgUpgrade = (node: string, isDone: boolean): Explanation => ({
  cause: 'read_only',
  why: isDone
    ? `node ${node} is prepared for pg_upgrade`
    : `the preparation of node ${node} for pg_upgrade has not finished`,
  next:
    (isDone
      ? 'upgrade and start its server, and its replicator opens it again'
      : `do not upgrade yet; if pgquorum prepare-pg-upgrade ${node} no longer runs, repeat it`) +
    `; to go on without an upgrade, run pgquorum prepare-pg-upgrade ${node} --cancel`,
});

export const noFreeConnection = (node: string): Explanation => ({
  cause: 'connection',
  why: `the server of node ${node} has no free connection`,
  next: 'close idle sessions, raise max_connections, or lower PGQUORUM_CONNECTIONS_PER_NODE',
});

export const standbyAbsent = (node: string, slots: readonly string[]): Explanation => ({
  cause: 'other',
  why: `no change leaves node ${node}, because no standby reads ${slots.join(' and ')} of synchronized_standby_slots`,
  next: 'bring the standby back, or remove its slot from synchronized_standby_slots and reload the server',
});

export const commitsHang = (node: string, awaitsStandby = false): Explanation => ({
  cause: 'commits_hang',
  why: awaitsStandby
    ? `the commits of node ${node} wait for a synchronous standby that does not confirm them`
    : `the disk of node ${node} does not finish its writes`,
  next: awaitsStandby
    ? 'bring the standby back (pg_stat_replication shows it), or let the server go on without it: as a superuser, ' +
      `run there alter system set synchronous_standby_names = '' and then select pg_reload_conf(); ` +
      'if Patroni or CloudNativePG manages the server, turn synchronous replication off there instead'
    : 'check the disk of the server and its limits for I/O, and pgquorum continues by itself',
});

export const noReplicator = (node: string): Explanation => ({
  cause: 'no_replicator',
  why: `no replicator serves node ${node}, or its replicator is frozen or cannot reach it`,
  next: `start a replicator for node ${node}; if one runs, read its /readyz and its log`,
});

export const kafkaFails: Explanation = {
  cause: 'kafka',
  why: 'the brokers of Kafka do not answer, or refuse the replicators, so changes do not reach the other nodes',
  next:
    'start the brokers of Kafka, or correct PGQUORUM_KAFKA_BROKERS, the login or the network of the replicators; ' +
    'the nodes keep their WAL meanwhile, and pgquorum continues by itself',
};

export const notFed = (node: string): Explanation => ({
  cause: 'kafka',
  why: `the changes of node ${node} do not reach Kafka in time: the brokers or the replicator are slow, or hang`,
  next: `check the brokers of Kafka and the network to them, then read the log of the replicator of node ${node}`,
});

export const catchingUp = (node: string): Explanation =>
  otherwise(
    `node ${node} still lacks changes that the other nodes have accepted while it was away`,
    advise`wait; ${actions.lag()} shows how far it is`,
  );

export const ifLost = (node: string): Advice =>
  advise`if node ${node} is gone for good, declare it lost with ${actions.declareLost(node)}`;

const known: readonly (readonly [RegExp, (node: string, found: RegExpExecArray) => Explanation])[] = [
  // Kafka errors are matched first, because their text may look like an error of a node, such as ECONNREFUSED.
  [kafkaProblemPattern, () => kafkaFails],
  // The next three patterns match messages from replication/apply/schema/run.pg.ts.
  [/schema change \d+ is late: node (\S+) has made it/, (_, [, origin]) => whyLateChange(origin!)],
  [
    /schema change (\d+) \(.*?\) has failed/,
    (node, [, number]) =>
      otherwise(
        `node ${node} cannot repeat schema change ${number}, and all later changes wait behind it`,
        `remove the obstacle on node ${node}, and the change is run within seconds; ` +
          'docs/guides/schema-changes.md#migrations says how, and how to run another statement in its place',
      ),
  ],
  [
    /schema change (\d+) waits for (.*)/,
    (node, [, number, what]) =>
      otherwise(
        `on node ${node}, schema change ${number} waits for ${what}, and all later changes wait behind it`,
        'solve that first, and pgquorum continues by itself',
      ),
  ],
  // The next three patterns match messages from changelog/wal/create-slot.pg.ts.
  [
    /process (\d+) has an open transaction/,
    (node, [, pid]) => ({
      cause: 'lock',
      why: `on node ${node}, session ${pid} has an open transaction, and nothing can be copied before it ends`,
      next: `let that transaction end, or end it there with select pg_terminate_backend(${pid})`,
    }),
  ],
  [
    /the prepared transaction '(pgquorum:[0-9a-f-]{36}:[\w-]+)' in database (.+) is neither committed/,
    (node, [, name, database]) => ({
      cause: 'lock',
      why:
        `on the server of node ${node}, ${describePrepared(name)} is in doubt in database ${database}, and ` +
        'nothing can be copied before it ends',
      ...howToEndPrepared(name),
    }),
  ],
  [
    /the prepared transaction (.+) in database (.+) is neither committed/,
    (node, [, name, database]) => ({
      cause: 'lock',
      why: `on node ${node}, a prepared transaction is open, and nothing can be copied before it ends`,
      next: `run there, in database ${database}: commit prepared ${name}, or rollback prepared ${name}`,
    }),
  ],
  [sqlStateInText('disk_full'), diskFull],
  [sqlStateInText('read_only_sql_transaction'), (node) => readOnly(node)],
  [
    /lacks REPLICATION|WAL ?sender.*42501|replication (role|slots).*42501/i,
    (node) => ({
      cause: 'permission',
      why: `the role of pgquorum on node ${node} lacks the attribute REPLICATION`,
      next:
        'on RDS and Aurora, grant rds_replication to the role; elsewhere, ' +
        'as a superuser, run there: alter role <role> replication',
      actions: [actions.doctor()],
    }),
  ],
  [
    sqlStateInText('invalid_authorization_specification', 'invalid_password'),
    (node) => ({
      cause: 'permission',
      why: `node ${node} refuses the login of pgquorum's role`,
      next: 'correct the password of the node, pg_hba.conf, or the attribute LOGIN of the role',
      actions: [actions.doctor()],
    }),
  ],
  [
    sqlStateInText('insufficient_privilege'),
    (node) => ({
      cause: 'permission',
      why: `the role of pgquorum on node ${node} lacks a privilege`,
      next: 'grant the privilege on the object that the error names, and pgquorum continues by itself',
    }),
  ],
  [
    /Postgres \d+ or newer is needed/,
    (node) => ({
      cause: 'version',
      why: `Postgres on node ${node} is too old`,
      next: 'upgrade the server to a version that pgquorum supports',
      actions: [actions.doctor()],
    }),
  ],
  [
    /pgvector [\d.]+ or newer is needed/,
    (node) => ({
      cause: 'version',
      why: `pgvector on node ${node} is too old`,
      next: 'install a newer pgvector on the server, then run in the database: alter extension vector update',
      actions: [actions.doctor()],
    }),
  ],
  [
    /this program is too old/,
    (node) => ({
      cause: 'version',
      why: `a newer release of pgquorum has upgraded node ${node}, so this process is too old`,
      next: 'upgrade this process, and all other gateways and replicators',
    }),
  ],
  [
    /lacks migration \d+/,
    (node) => ({
      cause: 'version',
      why: `the schema on node ${node} is older than this process, for example after a restore`,
      ...advise`run: ${actions.migrate()}`,
    }),
  ],
  [
    /max_wal_senders/,
    (node) => ({
      cause: 'connection',
      why: `the server of node ${node} has no free WAL sender`,
      next: 'end one of the readers in pg_stat_replication there, or raise max_wal_senders and restart the server',
    }),
  ],
  [sqlStateInText('too_many_connections'), noFreeConnection],
  [
    sqlStateInText('admin_shutdown', 'crash_shutdown', 'cannot_connect_now'),
    (node) => ({
      cause: 'connection',
      why: `the server of node ${node} is starting, stopping or recovering from a crash`,
      next: 'wait; if this lasts, read the log of the server',
    }),
  ],
  [
    /\b(ENOTFOUND|EAI_AGAIN)\b/,
    (node) => ({
      cause: 'connection',
      why: `the host name of node ${node} cannot be resolved`,
      next: 'correct the address of the node, or the DNS',
    }),
  ],
  [
    /\bECONNREFUSED\b/,
    (node) => ({
      cause: 'connection',
      why: `no server listens at the address of node ${node}`,
      ...advise`start the server; if it does not start, read its log and check its free disk space; ${ifLost(node)}`,
    }),
  ],
];

/** Returns undefined if the cause is unknown. The error is attributed to `node`, unless the text names another node. */
export function explain(text: string, node: string): Explanation | undefined {
  const named = /(?:^|: )node ([\w-]+): /.exec(text)?.[1];
  for (const [pattern, explanation] of known) {
    const found = pattern.exec(text);
    if (found !== null) return explanation(named ?? node, found);
  }
  return undefined;
}

export const explainState = (sqlstate: string | null | undefined, node: string): Explanation | undefined =>
  explain(`(${sqlstate})`, node);

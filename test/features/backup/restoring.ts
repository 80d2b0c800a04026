/** Restores backups into test clusters without replicators, and reads what a collection has. */
import { restore, type RestorePlace } from '#features/backup/restore/restore.pg.ts';
import type { RestoreRequest, RestoreResult } from '#features/backup/restore/restore-job.ts';
import type { BackupTarget } from '#features/backup/targets/target.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { attachCollection } from '#features/attach/table/attach.pg.ts';
import { parseAttach } from '#core/ddl/existing/attach-request.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { pgBin } from '../../support/pg-bin.ts';

export const crdtRules = {
  strategy: 'crdt',
  crdt: { views: 'g-counter', stock: 'pn-counter', tags: 'or-set', title: 'lww-register' },
} as const;

export async function restoreInto(
  { numbered: nodes }: Pick<Cluster, 'numbered'>,
  from: { target(): Promise<BackupTarget> },
  request: RestoreRequest = {},
  job?: RestorePlace['job'],
): Promise<RestoreResult> {
  const logger = createLogger({ app: 'test', level: 'silent' });
  return restore(request, {
    target: await from.target(),
    nodes,
    logger,
    job,
    signal: new AbortController().signal,
  });
}

/** Attaches a table without running the attach job. So the table must be empty. */
export async function attach(cluster: Cluster, name: string, table: string, triggers: string[] = []) {
  const allow = { uniqueConstraints: true, sequences: true, triggers };
  const request = parseAttach({ table, allow }, { shards: 4, strategy: 'lww' });
  await attachCollection({ nodes: cluster.numbered.map(({ address }) => address), name, request, pgBin });
}

export async function lines(cluster: Cluster, place: number, select: string): Promise<string[]> {
  const rows = await cluster.query<{ line: string }>(
    place,
    `select t::text as line from (${select}) t order by 1`,
  );
  return rows.map(({ line }) => line);
}

/** The rows with the values of their CRDT fields. */
export const withFields = (collection: string): string =>
  `select *, pgquorum.crdt_get('${collection}', id) from ${collection}`;

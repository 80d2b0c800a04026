/**
 * Makes the rows of one node win over the rows of all other nodes. Each key gets a new version that has seen everything
 * that the node has. An operator asks for this if rows were changed without firing the triggers, and no version shows
 * which row is right. The row itself is not written, so users' triggers do not run. The new versions must be published
 * as writes of this node, so this uses a plain session.
 */
import type pg from 'pg';
import { outlastsWritesSql, supersedeOpenSql } from '../../../model/changes/conflict-record.ts';
import type { TargetTable } from '../target/target-table.ts';
import type { KeyTexts } from '../../../model/changes/change.ts';
import {
  hasGivenKeySql,
  inVersions,
  isVersionOfSql,
  keyColumnsSql,
  sameKeySql,
} from '../../../tables/key-sql.ts';
import { keyTextSql, versionTable } from '../../../tables/trigger.ts';
import { quoteTable } from '../../../postgres/identifier.ts';
import { transactionWith } from '../../../postgres/transaction.pg.ts';
import { writeStep } from '../../../model/versioning/derived.ts';

export interface PreferredKey {
  readonly key: KeyTexts;
  /**
   * The dot of the version that the caller has compared. If the key has another version by now, it is left as it is.
   */
  readonly dot: string;
}

const briefWait = { settings: { lock_timeout: '5s' } };

/** Returns the texts of the keys that got a new version. */
export async function preferRows(
  client: pg.Client,
  table: TargetTable,
  keys: readonly PreferredKey[],
): Promise<string[]> {
  return transactionWith(client, briefWait, () =>
    versionRows(
      client,
      table,
      keys.map(({ key }) => key),
      keys.map(({ dot }) => dot),
    ),
  );
}

/** Like preferRows, in a transaction of the caller. Without `dots` the current version of a key does not matter. */
export async function versionRows(
  client: pg.Client,
  table: TargetTable,
  keys: readonly KeyTexts[],
  dots: readonly string[] | null = null,
): Promise<string[]> {
  const versions = inVersions(table);
  const match = hasGivenKeySql(versions, 'v');
  const from =
    `unnest(${table.key.map((_, at) => `$${at + 1}::text[]`).join(', ')}, ` +
    `$${table.key.length + 1}::text[]) u(${table.key.map((_, at) => `k${at}`).join(', ')}, dot)`;
  const rows = quoteTable({ schema: table.schema, name: table.table });
  const values = [...table.key.map((_, at) => keys.map((key) => key[at])), dots ?? keys.map(() => null)];
  const changed = versionTable(table);
  // Lock like users' statements: rows, then versions, in key order.
  await client.query(
    `select from ${rows} t join ${from} on ${hasGivenKeySql(table, 't')}
      order by ${keyColumnsSql(table, 't.')} for no key update of t`,
    values,
  );
  await client.query(
    `select from ${changed} v join ${from} on ${match} order by ${keyColumnsSql(versions, 'v.')} for update of v`,
    values,
  );
  await client.query(
    `select pgquorum.advance_dot(max((coalesce(v.seen, v.clock) ->> n.number::text)::bigint)) from ${changed} v
      join ${from} on ${match} cross join pgquorum.identity n`,
    values,
  );
  const written = await client.query<{ key: string }>(
    `with drawn as (select v.*, nextval('pgquorum.dot') as __drawn from ${changed} v join ${from} on ${match}
      where u.dot is null or v.origin || '.' || v.counter = u.dot)
     update ${changed} v set hlc =
     greatest(pgquorum.now_hlc(), v.hlc + ${writeStep}, (n.floors ->> $${table.key.length + 2})::bigint),
     origin = n.number, counter = d.__drawn,
       clock = coalesce(v.seen, v.clock) || jsonb_build_object(n.number, d.__drawn), seen = null,
       deleted = not exists (select from ${rows} t where ${isVersionOfSql(table, 'v', 't')}),
       applied = false, request = null
     from drawn d, pgquorum.identity n where ${sameKeySql(versions, 'v', 'd')}
     returning ${keyTextSql(versions, 'v.')} as key`,
    [...values, table.collection],
  );
  // Close the open conflicts of these keys. As after any write, siblings stay open until a user resolves them.
  await client.query(supersedeOpenSql(`c.key = any($2::text[]) and not ${outlastsWritesSql('c')}`), [
    table.collection,
    written.rows.map((row) => row.key),
  ]);
  return written.rows.map((row) => row.key);
}

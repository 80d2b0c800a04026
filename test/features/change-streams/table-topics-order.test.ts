/** A comparison of a table topic sorts versions in SQL. That order must be the one that all other code uses. */
import { expect, test } from '@jest/globals';
import { versionOrder } from '#core/model/versioning/version.ts';
import { orderSql } from '#features/change-streams/table-topics/table.pg.ts';
import { startCluster } from '../../harness/cluster.ts';

test('SQL writes the order of a version as versionOrder does, and none for a row without a version', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  const orderOf = async (fields: readonly unknown[]): Promise<string> => {
    const sql = `select ${orderSql} as text
      from (values ($1::bigint, $2::bigint, $3::bigint, $4::bigint)) v (epoch, hlc, origin, counter)`;
    return (await cluster.query<{ text: string }>(0, sql, [...fields]))[0]!.text;
  };
  const largest = [String(2n ** 63n - 1n), String(2n ** 63n - 2n), 2 ** 32 - 1, String(2 ** 53 - 1)] as const;
  for (const fields of [['1', '2', 3, '4'], largest] as const)
    expect(await orderOf(fields)).toBe(versionOrder(fields));
  expect(await orderOf([null, null, null, null])).toBe('');
});

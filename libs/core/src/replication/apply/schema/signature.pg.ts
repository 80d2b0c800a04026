/**
 * Distinguishes the schema changes that a node has made from those that somebody else has written to a Kafka topic. A
 * forged statement would run as the migration role, and the collections that it lists would be set up with pgquorum's
 * role.
 *
 * The schema node signs each row with a key of pgquorum.signing_key. The other nodes get the keys beforehand, so they
 * can check a change while its origin is down.
 */
import type { ClusterNode } from '../../../postgres/cluster-node.ts';
import { withConnection } from '../../../postgres/connect.pg.ts';
import type { Querying } from '../../../postgres/driver/statements.pg.ts';
import { parseSchemaChange, type SchemaChangeRow } from './run.pg.ts';

/** Copies the signing keys of the source to the targets. The source creates a key if it has none. */
export async function shareSigningKeys(source: Querying, targets: readonly Querying[]): Promise<void> {
  const { rows } = await source.query<{ key: string }>(
    `with made as (
      insert into pgquorum.signing_key select where not exists (select from pgquorum.signing_key) returning key
    ) select key from made union all select key from pgquorum.signing_key`,
  );
  for (const target of targets)
    await target.query('insert into pgquorum.signing_key select unnest($1::uuid[]) on conflict do nothing', [
      rows.map(({ key }) => key),
    ]);
}

const isSignedSql = `select from pgquorum.signing_key k,
  jsonb_populate_record(null::pgquorum.schema_change, $1::jsonb) c where c.signature = pgquorum.signature_of(c, k.key)`;

/**
 * Verifies the signature, and returns null if the schema change is forged. If the target lacks the signing key, the
 * change is looked up in the origin's table. `control` is a session on the target.
 */
export async function authentic(
  change: SchemaChangeRow,
  { origin, control }: { readonly origin: ClusterNode; readonly control: Querying },
): Promise<SchemaChangeRow | null> {
  if ((await control.query(isSignedSql, [JSON.stringify(change)])).rows.length > 0) return change;
  const connection = { application: 'pgquorum schema change', answerWithinMs: 60_000 };
  return withConnection(origin.address, connection, async (source) => {
    const { rows } = await source.query<{ json: string }>(
      'select to_jsonb(s)::text as json from pgquorum.schema_change s where s.number = $1 and s.signature = $2',
      [change.number, change.signature],
    );
    if (rows[0] === undefined) return null;
    await shareSigningKeys(source, [control]);
    return parseSchemaChange(rows[0].json);
  });
}

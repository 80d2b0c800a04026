/** The failures of custom resolvers. Only the node that tried knows of a failure, so a list asks all nodes. */
import type pg from 'pg';
import type { Nodes } from '../../nodes/index.pg.ts';
import { backoffSql } from '../../platform/backoff.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import type { AttemptView } from './view.ts';

/** Returns the latest failure of each record, by the record's id. Skips nodes that cannot be asked. */
export async function readAttempts(
  nodes: Nodes,
  ids: readonly string[],
  deadline: Deadline,
): Promise<Map<string, AttemptView>> {
  const found = new Map<string, AttemptView>();
  if (ids.length === 0) return found;
  const answers = await Promise.all(
    nodes.live.map(async (node) => {
      try {
        const { rows } = await node.run(deadline, (client) =>
          client.query<{ id: string; attempt: ResolverAttempt }>(
            'select c.id, c.attempt from pgquorum.conflict c where c.id = any($1::uuid[]) and c.attempt is not null',
            [ids],
          ),
        );
        return rows.map(({ id, attempt }) => ({ id, attempt, node: node.name }));
      } catch (cause) {
        if (!isNodeFailure(cause)) throw cause;
        return [];
      }
    }),
  );
  for (const { id, attempt, node } of answers.flat()) {
    const { resolver, version, error, tries } = attempt;
    const at = new Date(attempt.at).toISOString();
    if ((found.get(id)?.at ?? '') < at) found.set(id, { at, resolver, version, error, tries, node });
  }
  return found;
}

/*
 * Stores the failures of custom resolvers in the records that stay open: the error, the number of tries, and when to
 * try again. These failures are not replicated.
 */

const retryBackoff = { firstMs: 1000, maxMs: 300_000 };
const errorCharactersMax = 500;

/** The column `attempt` of pgquorum.conflict. */
export interface ResolverAttempt {
  readonly at: string;
  readonly resolver: string;
  /** A hash of the resolver's source text. Null if the resolver could not be read. */
  readonly version: string | null;
  readonly error: string;
  readonly tries: number;
  readonly retryInMs: number;
}

export interface FailedAttempt {
  readonly records: readonly string[];
  readonly resolver: string;
  readonly version: string | null;
  readonly error: string;
}

/** Stores a failure in the records. The count of tries starts again when the source text of the resolver changes. */
export async function saveAttempt(
  client: pg.ClientBase,
  { records, resolver, version, error }: FailedAttempt,
): Promise<void> {
  await client.query(
    `with locked as (
       select c.id, case when c.attempt ->> 'resolver' = $2
       and c.attempt ->> 'version' is not distinct from $3 then (c.attempt ->> 'tries')::integer else 0 end as before
       from pgquorum.conflict c where c.id = any($1::uuid[]) and c.state = 'open' order by c.id for update)
     update pgquorum.conflict c
     set attempt = jsonb_build_object('at', clock_timestamp(), 'resolver', $2::text, 'version', $3::text, 'error',
     $4::text,
       'tries', l.before + 1, 'retryInMs', ${backoffSql(retryBackoff, 'l.before')})
     from locked l where c.id = l.id`,
    [records, resolver, version, error.replaceAll('\0', '').slice(0, errorCharactersMax)],
  );
}

/**
 * True if the resolver should be asked about this record now. Somebody may have set the clock back, so the record is
 * also due if the time of its last attempt is far in the future.
 */
export const attemptIsDueSql = (alias: string, resolver: string, version: string): string =>
  `(${alias}.attempt is null or ${alias}.attempt ->> 'resolver' <> ${resolver}
    or ${alias}.attempt ->> 'version' is distinct from ${version}
    or abs(extract(epoch from clock_timestamp() - (${alias}.attempt ->> 'at')::timestamptz)) * 1000 >=
    (${alias}.attempt ->> 'retryInMs')::integer)`;

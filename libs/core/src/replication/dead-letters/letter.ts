/** A dead letter as stored on its node, and as shown to users. Pure. */
import type { NameOfNode } from '../../model/versioning/version-view.ts';
import { deadLetterIdText } from './query.ts';

/** 64-bit numbers are texts. Times have microseconds and are in UTC. */
export interface StoredDeadLetter {
  readonly number: string;
  readonly origin: number;
  readonly log: string;
  readonly lsn: string | null;
  readonly collection: string;
  readonly key: string;
  readonly change: string | null;
  readonly code: string | null;
  readonly sqlstate: string | null;
  readonly message: string;
  readonly commitTime: string | null;
  readonly at: string;
  readonly tries: number;
  readonly triedAt: string | null;
  readonly bytes: number;
}

export interface DeadLetterView extends Omit<StoredDeadLetter, 'number' | 'origin'> {
  readonly id: string;
  /** The node that cannot apply the change. */
  readonly node: string;
  /** The node where the change was written. */
  readonly origin: string;
}

const time = (column: string): string =>
  `to_char(${column} at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')`;

export const deadLetterColumns = `d.id::text as number, d.origin, d.log, ('0/0'::pg_lsn + d.position)::text as lsn,
  d.collection, d.key, d.change, d.code, d.sqlstate, d.message, d.tries, length(d.payload) as bytes,
  ${time('d.commit_time')} as "commitTime", ${time('d.at')} as at, ${time('d.tried_at')} as "triedAt"`;

export const deadLetterView = (
  { number, origin, ...letter }: StoredDeadLetter,
  node: string,
  nameOf: NameOfNode,
): DeadLetterView => ({ id: deadLetterIdText({ node, number }), node, origin: nameOf(origin), ...letter });

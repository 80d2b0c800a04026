/**
 * Dead letters of all nodes. Each node keeps the changes that it could not apply. So a list asks every node, and names
 * those that did not answer.
 */
import type pg from 'pg';
import { changeCodec } from '../../changelog/encoding/codec.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import type { Node, Nodes } from '../../nodes/index.pg.ts';
import { makeCursor } from '../../platform/requests/list-query.ts';
import {
  compareDeadLetters,
  deadLetterColumns,
  deadLetterConditions,
  deadLetterView,
  discardedSql,
  parseDeadLetterId,
  type DeadLetterPosition,
  type DeadLetterQuery,
  type DeadLetterView,
  type StoredDeadLetter,
} from '../../replication/index.ts';

const cursorOf = ({ at, node, number }: DeadLetterPosition): string => makeCursor(at, node, number);

export interface DeadLetterPage {
  readonly items: DeadLetterView[];
  readonly nextCursor?: string;
  /** Nodes that could not be asked. The page lacks their dead letters. */
  readonly unreachable?: string[];
}

/** A dead letter with its payload, in the JSON form of `pgquorum.v1.Change`. */
export interface InspectedDeadLetter extends DeadLetterView {
  readonly payload: Record<string, unknown>;
}

export class DeadLetterStore {
  readonly #nodes: Nodes;

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
  }

  peersOf(node: Node): readonly Node[] {
    return this.#nodes.all.filter((other) => other !== node);
  }

  /** Newest first. */
  async list(query: DeadLetterQuery, deadline: Deadline): Promise<DeadLetterPage> {
    const asked = query.node === null ? this.#nodes.all : [this.#node(query.node)];
    const unreachable: string[] = [];
    const pages = await Promise.all(
      asked.map(async (node) => {
        try {
          const rows = await node.run(deadline, (client) => readPage(client, query, node.name));
          return rows.map((letter) => ({ letter, place: placeOf(letter, node) }));
        } catch (cause) {
          if (!isNodeFailure(cause)) throw cause;
          unreachable.push(node.name);
          return [];
        }
      }),
    );
    const found = pages.flat().toSorted((a, b) => compareDeadLetters(a.place, b.place));
    const shown = found.slice(0, query.limit);
    return {
      items: shown.map(({ letter, place }) =>
        deadLetterView(letter, place.node, (n) => this.#nodes.nameOf(n)),
      ),
      ...(found.length > shown.length ? { nextCursor: cursorOf(shown.at(-1)!.place) } : {}),
      ...(unreachable.length > 0 ? { unreachable: unreachable.toSorted() } : {}),
    };
  }

  async get(id: string, deadline: Deadline): Promise<InspectedDeadLetter> {
    const { node, number } = this.place(id);
    const { rows } = await onRequiredNode(node, () =>
      node.run(deadline, (client) =>
        client.query<StoredDeadLetter & { payload: string }>(
          `select ${deadLetterColumns}, encode(d.payload, 'base64') as payload from pgquorum.dead_letter d
            where d.id = $1::bigint`,
          [number],
        ),
      ),
    );
    const [found] = rows;
    if (found === undefined) throw new PgquorumError('dead_letter_not_found', `dead letter ${id}`);
    const { payload, ...letter } = found;
    return {
      ...deadLetterView(letter, node.name, (n) => this.#nodes.nameOf(n)),
      payload: changeCodec().inspect(Buffer.from(payload, 'base64')),
    };
  }

  /** Discards the change. The key may then differ between this node and the others until it is written again. */
  async discard(id: string, by: string, deadline: Deadline): Promise<void> {
    const { node, number } = this.place(id);
    const gone = await onRequiredNode(node, () =>
      node.run(deadline, (client) => client.query(discardedSql, [number, by])),
    );
    if (gone.rowCount === 0) throw new PgquorumError('dead_letter_not_found', `dead letter ${id}`);
  }

  /** Returns the node that stores the dead letter with this id. The dead letter itself may no longer exist. */
  place(id: string): { readonly node: Node; readonly number: string } {
    const { node: name, number } = parseDeadLetterId(id);
    const node = this.#nodes.byName(name);
    if (node === undefined) throw new PgquorumError('dead_letter_not_found', `there is no node ${name}`);
    return { node, number };
  }

  #node(name: string): Node {
    const node = this.#nodes.byName(name);
    if (node === undefined) throw new PgquorumError('invalid_request', `node: there is no node ${name}`);
    return node;
  }
}

/**
 * Runs work on the node that stores a dead letter. No other node can take over. Fails with `node_unreachable` if the
 * node cannot do it now.
 */
export async function onRequiredNode<T>(node: Node, work: () => Promise<T>): Promise<T> {
  try {
    return await work();
  } catch (cause) {
    if (!isNodeFailure(cause)) throw cause;
    throw new PgquorumError(
      'node_unreachable',
      `node ${node.name}, which stores the dead letter, is not available`,
      {
        cause,
      },
    );
  }
}

const placeOf = ({ at, number }: StoredDeadLetter, node: Node): DeadLetterPosition => ({
  at,
  node: node.name,
  number,
});

/** Reads one row more than the limit, which shows whether there is a next page. */
async function readPage(
  client: pg.ClientBase,
  query: DeadLetterQuery,
  node: string,
): Promise<StoredDeadLetter[]> {
  const values: unknown[] = [];
  const conditions = deadLetterConditions(query, node, (value) => `$${values.push(value)}`);
  const { rows } = await client.query<StoredDeadLetter>(
    `select ${deadLetterColumns} from pgquorum.dead_letter d where ${conditions.join(' and ')}
     order by d.at desc, d.id desc
      limit ${query.limit + 1}`,
    values,
  );
  return rows;
}

/**
 * The other members, as seen by the node that folds. It asks them what they have seen of keys, and makes them remember
 * requests before these are folded. If one of them fails, nothing is folded: an error ends this object and all
 * snapshots taken through it.
 */
import type pg from 'pg';
import type { CollectionTable } from '../../collections/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { isConnectionError } from '../../postgres/sqlstate.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import type { Snapshots } from './stability.ts';
import { keyArrays, rememberSql, seenSql } from './statements.ts';

/** A silent member must not keep old snapshots valid, nor delay the others for long. */
const answerWithinMs = 10_000;

/** A request that will be folded. A member that stores it refuses repeats, as if it had executed the request. */
export interface Remembered {
  readonly key: string;
  readonly request: string;
  readonly counter: number;
}

export interface SeenRow {
  readonly place: number;
  readonly number: number;
  readonly seen: Clock;
}

export interface RememberOptions {
  readonly collection: string;
  /** The node that folds. It executed the requests itself. */
  readonly origin: NodeNumber;
  readonly requests: readonly Remembered[];
}

export async function remember(
  client: pg.Client,
  { collection, origin, requests }: RememberOptions,
): Promise<void> {
  await client.query(rememberSql, [
    collection,
    origin,
    requests.map((one) => one.key),
    requests.map((one) => one.request),
    requests.map((one) => one.counter),
  ]);
}

export class FoldPeers {
  readonly numbers: readonly NodeNumber[];
  readonly #sessions: Sessions<ClusterNode>;
  #open: readonly Session<ClusterNode>[] = [];

  private constructor(sessions: Sessions<ClusterNode>, numbers: readonly NodeNumber[]) {
    this.#sessions = sessions;
    this.numbers = numbers;
  }

  static async open(nodes: readonly ClusterNode[], numbers: readonly NodeNumber[]): Promise<FoldPeers> {
    const named = numbers.map((number) => {
      const node = nodes.find((one) => one.number === number);
      if (node === undefined)
        throw new PgquorumError('not_ready', `this process does not know a node for member ${number}`);
      return node;
    });
    const connection = { application: 'pgquorum folding', patience: 'brief', answerWithinMs } as const;
    const members = new FoldPeers(new Sessions(named, connection), numbers);
    try {
      members.#open = await members.#sessions.onAll();
      return members;
    } catch (cause) {
      await members.close();
      throw cause;
    }
  }

  /**
   * Returns for each key what each member has seen of it; an empty clock if the member does not have the key. Each
   * statement sees only committed data, which is durable because our sessions commit with `synchronous_commit = on`.
   */
  async snapshot(table: CollectionTable, keys: readonly string[]): Promise<Snapshots[]> {
    const found = keys.map(() => new Map<NodeNumber, Clock>(this.numbers.map((number) => [number, {}])));
    await this.#all(async (client, number) => {
      const { rows } = await client.query<SeenRow>(seenSql(table), keyArrays(table, keys));
      for (const row of rows) {
        if (row.number !== (number as number))
          throw new PgquorumError(
            'node_misfit',
            `the database of node ${number} now has the number ${row.number}`,
          );
        found[row.place - 1]!.set(number, row.seen);
      }
    });
    return found;
  }

  async remember(options: RememberOptions): Promise<void> {
    await this.#all((client) => remember(client, options));
  }

  /** Waits for all members, so that no statement is running when this is closed. */
  async #all(work: (client: pg.Client, number: NodeNumber) => Promise<void>): Promise<void> {
    try {
      await settled(this.#open.map(({ client, node }) => work(client, node.number)));
    } catch (cause) {
      if (!isConnectionError(cause)) throw cause;
      throw new PgquorumError(
        'node_unreachable',
        'the connection to a node was lost while increments were being folded',
        {
          cause,
        },
      );
    }
  }

  close(): Promise<void> {
    return this.#sessions.close();
  }
}

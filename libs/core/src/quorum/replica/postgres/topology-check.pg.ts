/**
 * Checks in a transaction that the node has the topology that the gateway expects (../expected-topology.ts). If the
 * node knows a newer one, it refuses with PQ020 (`stale-map`). If the topologies agree, the node's topology cannot
 * change until the transaction ends.
 */
import type pg from 'pg';
import { statement } from '../../../tables/write-statements.ts';
import { inOneAnswer } from '../../../postgres/driver/pipeline.pg.ts';
import { runPrepared, type Prepared, type Querying } from '../../../postgres/driver/statements.pg.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import type { ExpectedTopology } from '../expected-topology.ts';

const checks = {
  replicas: statement('select pgquorum.check_shards($1, $2, $3)'),
  holders: statement('select pgquorum.check_holders($1, $2, $3)'),
  writer: statement('select pgquorum.check_writer($1, $2, $3)'),
  lease: statement('select pgquorum.fence($1, $2)'),
  members: statement('select pgquorum.check_members($1, $2)'),
};

/** The statement of `assertTopology`. */
export const topologyCheck = (expected: ExpectedTopology): Prepared => ({
  ...checks[expected.kind],
  values:
    expected.kind === 'members'
      ? [expected.collection, expected.names]
      : expected.kind === 'lease'
        ? [expected.resource, expected.epoch]
        : [expected.collection, expected.shards, expected.epochs],
});

/** Fails with PQ020 if the node knows a newer topology. */
export const assertTopology = (client: Querying, expected: ExpectedTopology): Promise<unknown> =>
  runPrepared(client, topologyCheck(expected));

/** Checks the topology and reads, in one transaction. `send` must send all of its statements at once. */
export async function readExpecting<T extends readonly Promise<unknown>[]>(
  client: pg.PoolClient,
  expected: ExpectedTopology | null,
  send: () => [...T],
): Promise<{ [K in keyof T]: Awaited<T[K]> }> {
  const { agreed, read } = inOneAnswer(client, () => ({
    agreed: expected === null ? undefined : assertTopology(client, expected),
    read: awaitAll(send()),
  }));
  await awaitAll([agreed, read]);
  return read;
}

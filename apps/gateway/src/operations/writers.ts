/** The operations on the writers of leased collections. */
import type { OnModuleDestroy } from '@nestjs/common';
import { z } from 'zod';
import type { LeaseReader } from '#core/cluster/leases/reader.ts';
import { readWriters, wishWriter, type WriterView } from '#core/shards/writers/requests.pg.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { nodeAddress } from '#core/platform/config/settings.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { checkCollectionName, parseWith } from '#core/platform/requests/fields.ts';
import type { Caller } from './caller.ts';
import { waitMs } from './control.ts';
import { OpenStreams } from './open-streams.ts';

export const writerTransferRequest = z.strictObject({
  to: nodeAddress.shape.name.nullable().describe('Null: the order of placement decides again.'),
  shards: z.array(z.int().min(0)).min(1).optional().describe('Default: all shards that the node holds.'),
  timeoutMs: z
    .int()
    .min(0)
    .max(waitMs.max)
    .optional()
    .describe(`How long to wait. Default: ${waitMs.default}.`),
});

export interface WriterPage {
  readonly items: readonly WriterView[];
}

const openWithinMs = 5000;

export class WriterOperations implements OnModuleDestroy {
  readonly #nodes: Nodes;
  readonly #reader: LeaseReader;
  /** Each of them has connections of its own. */
  readonly #transfers = new OpenStreams({ of: 'transfers of writers', max: 8 });

  constructor(parts: { nodes: Nodes; reader: LeaseReader }) {
    this.#nodes = parts.nodes;
    this.#reader = parts.reader;
  }

  async list(collection: string): Promise<WriterPage> {
    return { items: (await readWriters({ ...this.#about(collection), waitMs: 0 })).writers };
  }

  /** Resolves when the node writes the shards. Throws `timeout` if that takes too long. */
  async transfer(collection: string, body: unknown, caller: Caller): Promise<WriterPage> {
    const { to, shards, timeoutMs = waitMs.default } = parseWith(writerTransferRequest, body);
    const wish = { ...this.#about(collection), to, shards, waitMs: timeoutMs, by: caller.principal };
    const { writers, isReached } = await this.#transfers.during(caller, (signal) =>
      wishWriter({ ...wish, signal }),
    );
    if (isReached) return { items: writers };
    throw new PgquorumError(
      'timeout',
      `${to} does not write the shards of ${collection} yet; the wish stays, and the node takes them over as ` +
        'soon as it can',
    );
  }

  /** Waits a few seconds until SQL can write every shard. The collection is leased whether or not this succeeds. */
  async waitUntilOpen(collection: string): Promise<void> {
    try {
      await readWriters({ ...this.#about(collection), waitMs: openWithinMs });
    } catch (cause) {
      // The nodes do not answer, or another caller has changed the collection again.
      if (!isPgquorumError(cause)) throw cause;
    }
  }

  onModuleDestroy(): void {
    this.#transfers.end();
  }

  #about(collection: string) {
    checkCollectionName(collection);
    return { nodes: this.#nodes.all, reader: this.#reader, collection };
  }
}

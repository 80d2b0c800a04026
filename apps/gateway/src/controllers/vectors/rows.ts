/** Serves the operations on rows by filter. */
import { Controller, Inject } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { given } from '#api/own-messages.ts';
import { staleField } from '#core/nodes/index.ts';
import { countFacets, RowScanner, type Scan } from '#core/rows/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { checkTokenOf, checkTokenTenant, defaultTimeoutMs, parseToken } from '#core/quorum/index.ts';
import { listRows, parseFields, parseRowFilter } from '#core/rows/index.ts';
import { limitDefault } from '#core/platform/requests/list-query.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { deadlineOf, type Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { VectorOperations } from './vectors.ts';

@Controller()
export class RowsController {
  constructor(
    @Inject(ReplicaRouter) private readonly router: ReplicaRouter,
    @Inject(RowScanner) private readonly scanner: RowScanner,
    @Inject(VectorOperations) private readonly vectors: VectorOperations,
    @Inject(GatewayMetrics) private readonly metrics: GatewayMetrics,
  ) {}

  @Serves(api.listVectors)
  async list(input: Input<'listVectors'>, call: Call): Promise<Result<'listVectors'>> {
    const { limit = limitDefault, cursor, include = ['metadata'] } = input;
    const nameOf = (number: number): string => this.router.nodes.nameOf(number);
    const request = {
      limit,
      cursor,
      include,
      fields: parseFields(input.fields),
      nameOf,
      tenant: call.tenant,
    };
    const page = await this.#scan(input, call, (scan) => listRows(this.scanner, { ...scan, ...request }));
    // The cast is needed because the answer contains unparsed JSON texts where its type has parsed values.
    return page as Result<'listVectors'>;
  }

  @Serves(api.countVectors)
  count(input: Input<'countVectors'>, call: Call): Promise<Result<'countVectors'>> {
    return this.#scan(input, call, async (scan) => ({ count: await this.scanner.count(scan) }));
  }

  @Serves(api.countFacets)
  facets(input: Input<'countFacets'>, call: Call): Promise<Result<'countFacets'>> {
    const { fields, limit = 10 } = input;
    return this.#scan(input, call, async (scan) => ({
      facets: await countFacets(this.scanner, scan, { fields, limit }),
    }));
  }

  @Serves(api.patchVectors)
  patch(input: Input<'patchVectors'>, call: Call): Promise<Result<'patchVectors'>> {
    const { collection, filter, all, metadata, idempotencyKey = null, lease } = input;
    const { consistency, copies, zones, coordinator, onTimeout, timeoutMs = call.timeoutMs } = input;
    const request = { filter, all, metadata };
    return this.vectors.changeWhere(collection, request, {
      caller: call,
      options: given({ consistency, copies, zones, coordinator, onTimeout, timeoutMs }),
      idempotencyKey,
      lease,
    });
  }

  /** Returns the result of `read`, with `staleMs` if a stale replica has answered. */
  async #scan<T>(
    input: Input<'countVectors'>,
    call: Call,
    read: (scan: Scan) => Promise<T>,
  ): Promise<T & { readonly staleMs?: number }> {
    const deadline = deadlineOf(call, input.timeoutMs ?? call.timeoutMs ?? defaultTimeoutMs);
    const collection = await this.router.directory.get(input.collection, deadline);
    const token = parseToken(input.token);
    if (token !== null) checkTokenOf(token, collection.name);
    checkTokenTenant(token, call.tenant);
    const filter = parseRowFilter(collection, input.filter, call.tenant);
    let oldestMs = 0;
    const onStale = (staleMs: number): void => void (oldestMs = Math.max(oldestMs, staleMs));
    const found = await read({ collection, deadline, token, filter, onStale });
    const stale = staleField(oldestMs);
    this.metrics.countIfStale(collection.name, stale.staleMs);
    return { ...found, ...stale };
  }
}

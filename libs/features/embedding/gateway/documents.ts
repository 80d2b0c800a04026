/** Serves the operations on documents. */
import { Controller, Inject } from '@nestjs/common';
import { api, type Input, type Result } from '../contract.ts';
import { documentTimeoutMs } from '#api/schemas.ts';
import { given } from '#api/own-messages.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { Documents, type WrittenDocument } from '../documents/documents.pg.ts';
import {
  checkTokenOf,
  checkTokenTenant,
  defaultTimeoutMs,
  parseToken,
  type WriteContext,
} from '#core/quorum/index.ts';
import { throwPlain } from '#core/rows/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { limitDefault } from '#core/platform/requests/list-query.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { deadlineOf, type Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { writeContextOf } from '#host/gateway/serving/write-context.ts';

@Controller()
export class DocumentsController {
  constructor(
    @Inject(SETTINGS) private readonly settings: Settings,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(Documents) private readonly documents: Documents,
    @Inject(GatewayMetrics) private readonly metrics: GatewayMetrics,
  ) {}

  @Serves(api.putDocument)
  put(input: Input<'putDocument'>, call: Call): Promise<Result<'putDocument'>> {
    return this.#write(input, call, (context) => this.documents.put(context, input));
  }

  @Serves(api.deleteDocument)
  remove(input: Input<'deleteDocument'>, call: Call): Promise<Result<'deleteDocument'>> {
    return this.#write(input, call, (context) => this.documents.remove(context, input.source));
  }

  @Serves(api.listDocuments)
  async list(input: Input<'listDocuments'>, call: Call): Promise<Result<'listDocuments'>> {
    const { prefix = '', limit = limitDefault, cursor } = input;
    const deadline = deadlineOf(call, input.timeoutMs ?? call.timeoutMs ?? defaultTimeoutMs);
    const collection = await this.directory.get(input.collection, deadline);
    const token = parseToken(input.token);
    if (token !== null) checkTokenOf(token, collection.name);
    checkTokenTenant(token, call.tenant);
    return this.documents.list({ collection, deadline, token, tenant: call.tenant, prefix, limit, cursor });
  }

  async #write(
    input: Input<'deleteDocument'> & { readonly text?: string },
    call: Call,
    write: (context: WriteContext & Pick<Call, 'tenant'>) => Promise<WrittenDocument>,
  ): Promise<WrittenDocument> {
    const {
      consistency,
      copies,
      zones,
      coordinator,
      onTimeout,
      timeoutMs = call.timeoutMs ?? documentTimeoutMs,
    } = input;
    const { settings, directory } = this;
    const contextAt = (level: typeof consistency): Promise<WriteContext> =>
      writeContextOf({ settings, directory }, input.collection, 'upsert', {
        caller: call,
        options: given({ consistency: level, copies, zones, coordinator, onTimeout, timeoutMs }),
        idempotencyKey: null,
        lease: input.lease,
        body: input.text ?? '',
      });
    let context = await contextAt(consistency);
    // Documents refuse ONE. A default of the collection or the gateway is meant for rows, so it is raised.
    if (consistency === undefined && context.level === 'one') context = await contextAt('quorum');
    const { name } = context.collection;
    try {
      const answer = await write({ ...context, tenant: call.tenant });
      this.metrics.countWrite(name, 'ok', answer.written + answer.removed);
      return answer;
    } catch (cause) {
      this.metrics.countWrite(name, isPgquorumError(cause) ? cause.code : 'internal');
      return throwPlain(call.tenant)(cause);
    }
  }
}

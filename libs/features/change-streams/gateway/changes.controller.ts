/** Serves the changes of a collection: as server-sent events over HTTP, and as a stream of messages over gRPC. */
import { Controller, Inject, Param, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { api } from '../contract.ts';
import { changeCodec, changeType } from '#core/changelog/encoding/codec.ts';
import { changeJson, operationOf } from '../formats/change-json.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { unknownField } from '#core/platform/requests/fields.ts';
import { monotonicMs, wallClockText } from '#core/platform/runtime.ts';
import { whileKnown } from '#host/gateway/access/identity.ts';
import type { CallContext } from '#host/gateway/grpc/call.ts';
import { identityOf } from '#host/gateway/http/call.ts';
import { beginEvents } from '#host/gateway/http/event-answer.ts';
import { problemOf, toPgquorumError } from '#host/gateway/http/problem.ts';
import { Route, Rpc } from '#host/gateway/serving/decorators.ts';
import { endOf } from '#host/gateway/serving/open-streams.ts';
import { aliasIn } from '#host/gateway/serving/rights.guard.ts';
import {
  ChangeOperations,
  type CollectionStep,
  type OpenChangeStream,
  type SnapshotStep,
} from './changes.ts';

/**
 * Send the stream position at least this often, even if there are no changes. Proxies close connections that are silent
 * for a minute, and a client that got no newer position could not resume once its old one has expired.
 */
const silenceMaxMs = 10_000;

/** Decides when a stream reports its position: after a silence, and whenever it waits for other origins than before. */
class ProgressReports {
  #sentAtMs = monotonicMs();
  #waiting = '';

  isDueAfter({ changes, waiting }: CollectionStep): boolean {
    const origins = [...waiting.keys()].join();
    if (changes.length > 0) this.#sentAtMs = monotonicMs();
    if (origins === this.#waiting && monotonicMs() - this.#sentAtMs <= silenceMaxMs) return false;
    this.#waiting = origins;
    this.#sentAtMs = monotonicMs();
    return true;
  }
}

@Controller()
export class ChangesController {
  constructor(
    @Inject(ChangeOperations) private readonly changes: ChangeOperations,
    @Inject(Nodes) private readonly nodes: Nodes,
  ) {}

  @Route(api.streamChanges)
  async http(
    @Param('collection') collection: string,
    @Req() request: FastifyRequest,
    @Res() reply: FastifyReply,
  ): Promise<void> {
    const { from, until, ...rest } = request.query as Record<string, string | undefined>;
    const [unknown] = Object.keys(rest);
    if (unknown !== undefined) throw unknownField(unknown);
    // A client that reconnects automatically repeats its first URL. So `Last-Event-ID` is newer than the position in
    // the URL.
    const last = request.headers['last-event-id'];
    const after = typeof last === 'string' && last !== '' ? last : from;
    const gone = new AbortController();
    reply.raw.on('close', () => gone.abort());
    const identity = identityOf(request);
    const stream = await this.changes.open({
      collection,
      alias: aliasIn(request.params),
      from: after === undefined || after === '' ? 'now' : after,
      until,
      caller: {
        principal: identity.principal,
        tenant: identity.rights.tenant,
        signal: whileKnown(identity, gone.signal),
      },
    });
    const write = beginEvents(reply, stream);
    try {
      await this.#send(write, stream);
    } catch (cause) {
      // Sends the error as an event if the client is still connected. The client must not ignore it: a request with
      // the last position may get the status 200, and then the same event again.
      if (!gone.signal.aborted && !reply.raw.destroyed)
        reply.raw.write(`event: error\ndata: ${JSON.stringify(problemOf(toPgquorumError(cause)))}\n\n`);
    } finally {
      gone.abort();
      reply.raw.end();
    }
  }

  @Rpc(api.streamChanges)
  async *grpc(
    request: { collection?: string; from?: string; until?: string },
    { caller }: CallContext,
  ): AsyncGenerator<object> {
    const { collection = '', from = '', until = '' } = request;
    const gone = new AbortController();
    const signal = AbortSignal.any([gone.signal, caller.signal]);
    try {
      const {
        snapshot,
        position,
        steps,
        textOf,
        signal: ended,
      } = await this.changes.open({
        collection,
        alias: aliasIn(request),
        from: from === '' ? 'now' : from,
        until: until === '' ? undefined : until,
        caller: { ...caller, signal },
      });
      let isFirst = true;
      for await (const { changes, origin } of snapshot ?? []) {
        if (isFirst) yield { clear: true };
        isFirst = false;
        for (const placed of changes) yield { change: messageOf(placed, origin) };
      }
      yield { position: textOf(position) };
      const progress = new ProgressReports();
      for await (const step of steps) {
        const { changes, batch, origin, position: reached, waiting, isLast } = step;
        const position = batch?.position === null ? '' : textOf(reached);
        for (const [at, placed] of changes.entries())
          yield { change: messageOf(placed, origin), ...(at === changes.length - 1 ? { position } : {}) };
        if (isLast) return yield { position: textOf(reached) };
        if (progress.isDueAfter(step))
          yield { position: textOf(reached), waiting: Object.fromEntries(waiting) };
      }
      // The stream was interrupted before `until`. Throw, because the status OK would mean that it is complete.
      if (until !== '') throw endOf(ended);
    } finally {
      gone.abort();
    }
  }

  async #send(
    write: (text: string) => Promise<void>,
    { snapshot, position, steps, textOf }: OpenChangeStream,
  ): Promise<void> {
    await write('retry: 1000\n\n');
    // The rows have no position. So a client that connects again before their end gets `clear` and all rows again.
    // `clear` waits for the first page, so that a client keeps its copy while no replica can be read.
    let before = 'event: clear\ndata: {"op":"clear"}\n\n';
    for await (const step of snapshot ?? []) {
      await write(before + [...this.#show(step, null)].join(''));
      before = ':\n\n'; // a sign of life, because a page may have only the rows of other tenants
    }
    await write(showPosition(textOf(position), new Map()));
    const progress = new ProgressReports();
    for await (const step of steps) {
      if (step.changes.length > 0) {
        const reached = step.batch!.position === null ? null : textOf(step.position);
        for (const text of this.#show(step, reached)) await write(text);
      }
      if (progress.isDueAfter(step)) await write(showPosition(textOf(step.position), step.waiting));
      if (step.isLast) await write(`id: ${textOf(step.position)}\nevent: end\ndata: {}\n\n`);
    }
  }

  /**
   * Formats changes as events. Only the last change of a transaction carries the position, so a client that reconnects
   * in the middle gets the whole transaction again. Yields one change at a time, because a transaction may be large.
   */
  *#show({ changes, origin }: SnapshotStep, position: string | null): Generator<string, void> {
    const id = position === null ? '' : `id: ${position}\n`;
    const context = { origin, nameOf: (number: number) => this.nodes.nameOf(number) };
    for (const [at, { change, commit, place }] of changes.entries())
      yield (
        `${at === changes.length - 1 ? id : ''}event: ${operationOf(change)}\ndata: ` +
        `${changeJson(change, { ...context, commit, place })}\n\n`
      );
  }
}

/** Encodes the change as the change log does, so that the client gets exactly the message that the log has. */
const messageOf = ({ change, commit, place }: SnapshotStep['changes'][number], origin: string): object =>
  changeType().decode(changeCodec().encode(change, commit, origin, place).value);

const showPosition = (position: string, waiting: ReadonlyMap<string, string>): string =>
  `id: ${position}\nevent: position\ndata: ${JSON.stringify({
    at: wallClockText(),
    waiting: Object.fromEntries(waiting),
  })}\n\n`;

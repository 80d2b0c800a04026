/**
 * Binds methods of controllers to the operations of libs/api.
 *
 * A method with `@Serves` gets the checked input and returns the result, whichever transport the call came by.
 * Performance-critical operations and streams have one method per transport instead, with `@Route` and `@Rpc`. Those
 * methods get the raw request, and build the answer themselves.
 */
import {
  applyDecorators,
  createParamDecorator,
  HttpCode,
  RequestMapping,
  RequestMethod,
  UseInterceptors,
  type ExecutionContext,
  type NestInterceptor,
} from '@nestjs/common';
import { GrpcMethod, GrpcStreamCall } from '@nestjs/microservices';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { concatMap } from 'rxjs';
import { patternOf } from '#api/catalog.ts';
import { inputOfHttp, parseInput, type HttpParts } from '#api/input.ts';
import type { InputOf, Operation, ResultOf } from '#api/operation.ts';
import { readRequest, responseOf, writeResponse } from '#api/wire.ts';
import { acceptedJob, type JobView } from '#core/jobs/job.ts';
import { isObject } from '#core/platform/requests/fields.ts';
import { untilExpired } from '../access/identity.ts';
import { RpcCall, type CallContext } from '../grpc/call.ts';
import { requestType } from '../grpc/message-types.ts';
import { identityOf } from '../http/call.ts';
import type { Call } from './caller.ts';

type Decorator<Method> = <T extends Method>(
  target: object,
  key: string,
  descriptor: TypedPropertyDescriptor<T>,
) => void;

/** Binds a method to an operation, for HTTP and gRPC. The compiler checks the method against the declaration. */
export function Serves<T extends Operation>(
  operation: T,
): Decorator<(input: InputOf<T>, call: Call) => Promise<ResultOf<T>>> {
  return (target, key, descriptor) => {
    const rpc = operation.rpc === undefined ? [] : [GrpcMethod(...namesOf(operation))];
    applyDecorators(Route(operation), ...rpc, UseInterceptors(answering(operation)))(target, key, descriptor);
    CheckedInput(operation)(target, key, 0);
    CallOf(operation)(target, key, 1);
  };
}

export const Route = (operation: Operation): MethodDecorator =>
  applyDecorators(
    RequestMapping({
      path: patternOf(operation),
      method: RequestMethod[operation.method.toUpperCase() as Uppercase<Operation['method']>],
    }),
    HttpCode(Number(Object.keys(operation.answers)[0])),
  );

/**
 * A gRPC handler. If the response is a stream, it yields messages until the call is cancelled or the gateway stops. If
 * the client sends a stream of requests, `others` has the messages after the first one.
 */
type RpcMethod = (
  message: never,
  context: CallContext,
  others: never,
) => Promise<object> | AsyncIterable<object>;

export function Rpc(operation: Operation): Decorator<RpcMethod> {
  const { request, response } = operation.ownMessages!;
  const isStream = response.startsWith('stream ');
  return (target, key, descriptor) => {
    const method = descriptor.value!;
    descriptor.value = async function (this: object, call: RpcCall) {
      const answer = method.call(this, call.request as never, call.context(), call.others as never);
      return isStream ? call.stream(answer as AsyncIterable<object>) : call.answer(await answer);
    } as never;
    RunningCall()(target, key, 0);
    (request.startsWith('stream ') ? GrpcStreamCall : GrpcMethod)(...namesOf(operation))(
      target,
      key,
      descriptor,
    );
  };
}

const namesOf = ({ rpc }: Operation) => rpc!.split('/') as [service: string, method: string];

const RunningCall = createParamDecorator((_, context: ExecutionContext) => RpcCall.of(context.getArgs()));

const CheckedInput = createParamDecorator((operation: Operation, context: ExecutionContext) => {
  if (context.getType() === 'http')
    return inputOfHttp(operation, context.switchToHttp().getRequest<HttpParts>());
  const { request } = RpcCall.of(context.getArgs());
  return parseInput(operation, readRequest(operation, request, requestType(...namesOf(operation))));
});

/**
 * Builds the `Call` argument. Its signal aborts when the caller disconnects or the caller's JWT expires. A `fenced`
 * operation (a write that can check a lease) is cancelled like a write of vectors: only by a disconnect, and only over
 * gRPC.
 */
const CallOf = createParamDecorator((operation: Operation, context: ExecutionContext): Call => {
  const isWrite = operation.fenced === true;
  if (context.getType() === 'rpc') {
    const { caller, identity, timeoutMs } = RpcCall.of(context.getArgs()).context();
    const signal = isWrite ? caller.signal : untilExpired(identity, caller.signal);
    return { ...identity, ...caller, timeoutMs, signal };
  }
  const http = context.switchToHttp();
  const identity = identityOf(http.getRequest());
  const { rawBody: body, slot } = http.getRequest<FastifyRequest>();
  const { tenant } = identity.rights;
  if (isWrite) return { ...identity, tenant, body, slot };
  const { raw } = http.getResponse<FastifyReply>();
  const gone = new AbortController();
  if (raw.closed) gone.abort();
  raw.once('close', () => raw.writableEnded || gone.abort());
  return { ...identity, tenant, signal: untilExpired(identity, gone.signal) };
});

/** Converts the result of a controller method to the HTTP or gRPC answer. */
function answering(operation: Operation): NestInterceptor {
  const response = responseOf(operation);
  const show = async (result: unknown, context: ExecutionContext): Promise<unknown> =>
    context.getType() === 'http'
      ? httpAnswer(operation, result, context.switchToHttp().getResponse())
      : RpcCall.of(context.getArgs()).answer(await writeResponse(result ?? {}, response));
  return { intercept: (context, next) => next.handle().pipe(concatMap((result) => show(result, context))) };
}

function httpAnswer({ toHttp, answers }: Operation, result: unknown, reply: FastifyReply): unknown {
  if (toHttp !== undefined) {
    const [status, body] = toHttp(result as never);
    reply.code(status);
    return body;
  }
  if (answers[202] === undefined || !isObject(result) || result['job'] === undefined) return result;
  return { ...result, ...accept(reply, result['job'] as JobView) };
}

/** Answers with 202 and the location of the job that has started. */
export function accept(reply: FastifyReply, job: JobView): object {
  reply.code(202).header('location', `/v1/jobs/${job.id}`);
  return acceptedJob(job);
}

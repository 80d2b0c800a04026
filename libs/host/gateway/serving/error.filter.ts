/**
 * Turns errors of guards and controller methods into answers. Over HTTP they are sent by `sendError`, which also
 * handles Fastify's errors, so all error answers have the same form.
 */
import { Catch, type ArgumentsHost, type ExceptionFilter } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import type { Observable } from 'rxjs';
import { RpcCall } from '../grpc/call.ts';
import type { SendError } from '../http/server.ts';

@Catch()
export class ErrorFilter implements ExceptionFilter {
  constructor(private readonly send: SendError) {}

  catch(error: unknown, host: ArgumentsHost): Observable<null> | void {
    if (host.getType() === 'rpc') return RpcCall.of(host.getArgs()).fail(error);
    const http = host.switchToHttp();
    this.send(error, http.getRequest<FastifyRequest>(), http.getResponse<FastifyReply>());
  }
}

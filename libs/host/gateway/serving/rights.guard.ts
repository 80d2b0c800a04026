/**
 * Lets a call reach its method only if the caller has the rights that the operation requires. An alias in the request
 * is first replaced by its collection, so that the check and the method use the same collection.
 *
 * Nest runs guards only after the body was read. So the caller is identified earlier, in access-hooks.ts and
 * admission.ts. An HTTP request names its collection in the URL, so access-hooks.ts also checks the rights
 * (`checkHttp`) before the body is read.
 */
import type { CanActivate, ExecutionContext } from '@nestjs/common';
import type { FastifyRequest } from 'fastify';
import { refusesLease, type Operation } from '#api/operation.ts';
import type { Aliases } from '#core/ddl/index.pg.ts';
import { notSupported } from '#core/platform/requests/fields.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { type Guard, type Asked } from '../access/guard.ts';
import type { Identity } from '../access/identity.ts';
import { RpcCall } from '../grpc/call.ts';
import { checkReadable } from '../grpc/request-stream.ts';
import type { WriteOptionsMessage } from '../grpc/messages.ts';
import { identityOf } from '../http/call.ts';

/** Tenants may not use leases. Lease names are global, so an answer could reveal what another tenant holds. */
function checkLease({ rights: { tenant } }: Identity, lease: unknown): void {
  if (tenant !== null && lease != null)
    throw new PgquorumError('permission_denied', `tenant ${tenant}: leases are not for tenants`);
}

const replaced = new WeakMap<object, string>();

/** The alias that the caller has sent, if any. Takes the parameters of an HTTP request, or a request message. */
export const aliasIn = (fields: unknown): string | undefined => replaced.get(fields as object);

export class RightsGuard implements CanActivate {
  constructor(
    private readonly guard: Guard,
    private readonly aliases: Aliases,
  ) {}

  canActivate(context: ExecutionContext): boolean | Promise<boolean> {
    return context.getType() === 'http'
      ? context.switchToHttp().getRequest<FastifyRequest>().isAllowed === true
      : this.#checkRpc(RpcCall.of(context.getArgs()));
  }

  async checkHttp(request: FastifyRequest, operation: Operation): Promise<void> {
    await this.#check(identityOf(request), {
      operation,
      path: request.params,
      query: request.query,
    } as Asked);
    checkLease(identityOf(request), request.headers['lease']);
    if (request.headers['lease'] !== undefined && refusesLease(operation))
      throw notSupported(
        'Lease',
        'only writes of vectors, imports, commits and calls about one conflict can check a lease',
      );
    if (operation.tag === 'transactions' && request.headers['if-match'] !== undefined)
      throw notSupported('If-Match', 'name the version in the field ifMatch of a patch or a check');
    request.isAllowed = true;
  }

  async #check(identity: Identity, asked: Asked): Promise<void> {
    const { on, method, params } = asked.operation;
    // Aliases are not resolved for calls that change or drop a collection: these mean exactly the given name.
    if (on !== 'collection' && (on !== 'name' || method !== 'get')) return this.guard.check(identity, asked);
    const fields = (params?.shape[on] === undefined ? asked.query : asked.path) as Record<string, unknown>;
    const name = fields[on];
    if (typeof name !== 'string' || name === '') return this.guard.check(identity, asked);
    await this.aliases.discover([name], identity.rights);
    const collection = this.aliases.resolve(name);
    if (collection === name) return this.guard.check(identity, asked);
    fields[on] = collection;
    replaced.set(fields, name);
    return this.guard.check(identity, { ...asked, alias: name });
  }

  async #checkRpc(call: RpcCall): Promise<boolean> {
    const identity = await call.admitted();
    const { operation, request, metadata } = call;
    // A message that could not be decoded names no collection, so the check of rights might fail. Report the decoding
    // error first.
    checkReadable(request);
    await this.#check(identity, { operation, path: request, query: request });
    await call.parse();
    checkLease(identity, request['lease'] ?? (request['options'] as WriteOptionsMessage | null)?.lease);
    if (metadata.get('lease').length > 0)
      throw notSupported('lease', 'name the lease in the field lease of the request, not in the metadata');
    call.audit('begun');
    return true;
  }
}

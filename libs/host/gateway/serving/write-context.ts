/** Makes the context of a write from the options of the request, the collection and the settings. */
import { parseFence } from '#core/topology/index.ts';
import { checkTenant } from '#core/tables/tenants.ts';
import type { CollectionDirectory } from '#core/ddl/index.pg.ts';
import {
  checkIdempotencyKey,
  checkVerb,
  demandOf,
  parseWriteOptions,
  usualReplica,
  type WriteContext,
} from '#core/quorum/index.ts';
import { needsPeers } from '#core/model/consistency.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { ownerOf } from '#core/platform/requests/shares.ts';
import { deadlineOf, type WriteCall } from './caller.ts';

export interface ContextParts {
  readonly settings: Pick<Settings, 'consistencyLevel'>;
  readonly directory: CollectionDirectory;
}

export async function writeContextOf(
  { settings, directory }: ContextParts,
  name: string,
  verb: 'upsert' | 'patch' | 'delete' | 'by filter',
  { options, caller, idempotencyKey, isRetry, lease, body, rows = 1 }: WriteCall & { readonly rows?: number },
): Promise<WriteContext> {
  const { timeoutMs, coordinator: chosen, level: asked, demand, onTimeout } = parseWriteOptions(options);
  let deadline = deadlineOf(caller, timeoutMs);
  checkIdempotencyKey(idempotencyKey);
  const collection = await directory.getToWrite(name, deadline);
  checkTenant(collection, caller.tenant);
  if (verb === 'upsert') checkVerb(collection, verb);
  const level = asked ?? collection.definition.consistency ?? settings.consistencyLevel;
  // By default, patches go to the primary, so that each patch sees the previous one. Writes by filter also go to the
  // primary, except at consistency ONE: then rows are changed on the node that found them.
  const isForPrimary = verb === 'patch' || (verb === 'by filter' && level !== 'one');
  const coordinator = chosen ?? (isForPrimary ? 'primary' : usualReplica(collection));
  const mayAskAll = idempotencyKey !== null && (verb === 'by filter' || (isRetry ?? verb === 'patch'));
  const waits = needsPeers({ level, ...demandOf({ collection, demand }) });
  if (waits || coordinator === 'primary' || collection.writers !== undefined || mayAskAll) {
    await caller.slot?.moveAside({ bytes: body.length, rows }, caller.signal);
    deadline = deadlineOf(caller, timeoutMs);
  }
  return {
    collection,
    deadline,
    coordinator,
    keyed:
      idempotencyKey === null
        ? null
        : { principal: ownerOf(caller.principal, caller.tenant), idempotencyKey, verb, body, isRetry },
    level,
    demand,
    onTimeout,
    fence: lease === undefined ? undefined : parseFence(lease),
  };
}

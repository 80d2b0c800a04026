/** Makes the context of a write from the options of the request, the collection and the settings. */
import { parseFence } from '#core/cluster/topology/lease-names.ts';
import type { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { checkVerb } from '#core/data/writes/attached.ts';
import { checkIdempotencyKey, parseWriteOptions } from '#core/data/writes/options.ts';
import type { WriteContext } from '#core/data/writes/writer.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { deadlineIn } from '#core/postgres/session.pg.ts';
import type { WriteCall } from '../../serving/caller.ts';

export interface ContextParts {
  readonly settings: Pick<Settings, 'consistencyLevel'>;
  readonly directory: CollectionDirectory;
}

export async function writeContextOf(
  { settings, directory }: ContextParts,
  name: string,
  verb: 'upsert' | 'patch' | 'delete',
  { options, caller, idempotencyKey, lease, body }: WriteCall,
): Promise<WriteContext> {
  const { timeoutMs, coordinator, level, onTimeout } = parseWriteOptions(options);
  const deadline = deadlineIn(timeoutMs, caller.signal);
  checkIdempotencyKey(idempotencyKey);
  const collection = await directory.getToWrite(name, deadline);
  if (verb === 'upsert') checkVerb(collection, verb);
  return {
    collection,
    deadline,
    coordinator,
    keyed: idempotencyKey === null ? null : { principal: caller.principal, idempotencyKey, verb, body },
    level: level ?? collection.definition.consistency ?? settings.consistencyLevel,
    onTimeout,
    fence: lease === undefined ? undefined : parseFence(lease),
  };
}

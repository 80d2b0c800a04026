/**
 * Encodes a change as a CloudEvent 1.0 in structured mode: one JSON object with the change and its metadata.
 * https://github.com/cloudevents/spec Pure.
 */
import { changeJson, jsonObject, operationOf } from './change-json.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { NameOfNode } from '../../model/versioning/version-view.ts';
import { keyText, type Change } from '../../model/changes/change.ts';
import { lsnText } from '../lsn.ts';
import { ChangeHeaders, eventId, messageKey, type ChangeEncoder } from './codec.ts';
import type { Commit, TransactionPlace } from './message.ts';
import type { RecordContent } from './record-batch.ts';

export const CLOUD_EVENT = 'application/cloudevents+json; charset=UTF-8';

export interface CloudEventOptions {
  readonly cluster: string;
  readonly nameOf: NameOfNode;
}

export class CloudEventEncoder implements ChangeEncoder {
  readonly #options: CloudEventOptions;
  readonly #headers = new ChangeHeaders(CLOUD_EVENT);

  constructor(options: CloudEventOptions) {
    this.#options = options;
  }

  record(change: Change, commit: Commit, originName: string, place?: TransactionPlace): RecordContent {
    if (change.kind === 'heartbeat' || change.kind === 'schema' || change.kind === 'request')
      throw new PgquorumError(
        'invariant_broken',
        `a ${change.kind} message is not published as a CloudEvent`,
      );
    const { cluster, nameOf } = this.#options;
    const id = eventId(change, commit);
    const isGap = change.kind === 'gap';
    const key = isGap ? null : keyText(change.key);
    const text = jsonObject([
      ['specversion', '"1.0"'],
      // CloudEvents requires `source` and `id` together to be unique. The id is the same for each delivery.
      ['id', JSON.stringify(id)],
      ['source', JSON.stringify(`/pgquorum/${cluster}/${originName}`)],
      ['type', JSON.stringify(`pgquorum.change.${isGap ? 'gap' : operationOf(change)}`)],
      [
        'subject',
        JSON.stringify(key === null ? change.collection : `${change.collection}/${encodeURIComponent(key)}`),
      ],
      ['time', JSON.stringify(new Date(commit.commitTimeMs).toISOString())],
      ['datacontenttype', '"application/json"'],
      ['partitionkey', JSON.stringify(`${change.collection}/${key ?? ''}`)],
      [
        'data',
        isGap
          ? JSON.stringify({
              op: 'gap',
              collection: change.collection,
              reason: change.reason,
              lsn: lsnText(commit.commitLsn),
              transaction: place,
            })
          : changeJson(change, { commit, origin: originName, nameOf, place }),
      ],
    ]);
    return {
      key: messageKey(change),
      ...this.#headers.of(change, commit, { id, place }),
      writeValue: (into) => into.text(text),
    };
  }
}

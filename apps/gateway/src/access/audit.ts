/**
 * The audit log. It has a line for every administrative call, including refused ones. A line shows only the fields that
 * the operation's declaration lists under `audit`, never a whole body.
 */
import type { Operation } from '#api/operation.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { isObject } from '#core/platform/requests/fields.ts';

export interface AuditedCall {
  readonly operation: Operation;
  readonly principal: string;
  readonly tenant: string | null;
  readonly requestId: string;
  readonly transport: 'http' | 'grpc';
  /** The path parameters, query and body of the call. The fields for the audit line are looked up in them. */
  readonly fields: readonly unknown[];
  /** `ok`, or the code of the error. */
  readonly outcome: string;
}

const shownMax = 200;

export class AuditLog {
  readonly #logger: Logger;

  /** Audit lines are written whatever the log level is, unless it is `silent`. */
  constructor(logger: Logger) {
    this.#logger = logger.level === 'silent' ? logger : logger.child({ audit: true }, { level: 'info' });
  }

  write({
    operation: { audit },
    principal,
    tenant,
    requestId,
    transport,
    fields,
    outcome,
  }: AuditedCall): void {
    if (audit === undefined) return;
    const { action, onlyWith, each } = audit;
    if (onlyWith?.some((name) => fields.some((place) => valueIn(place, name))) === false) return;
    for (const part of each === undefined ? [{}] : fields.filter(isObject).flatMap(each)) {
      const target = targetOf(audit.fields, [part, ...fields]);
      this.#logger.info(
        { principal, ...(tenant !== null && { tenant }), action, target, outcome, transport, requestId },
        'administrative call',
      );
    }
  }
}

const valueIn = (place: unknown, name: string): unknown =>
  typeof place === 'object' && place !== null && Object.hasOwn(place, name)
    ? (place as Record<string, unknown>)[name]
    : undefined;

function targetOf(names: readonly string[], places: readonly unknown[]): Record<string, unknown> {
  const target: Record<string, unknown> = {};
  for (const name of names)
    for (const place of places) {
      const value = valueIn(place, name);
      if (!['string', 'number', 'boolean'].includes(typeof value) || Object.hasOwn(target, name)) continue;
      target[name] = typeof value === 'string' ? value.slice(0, shownMax) : value;
    }
  return target;
}

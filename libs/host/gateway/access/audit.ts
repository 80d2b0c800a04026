/**
 * The audit log. An administrative call or an export gets a line before its work begins, and one with its outcome. So
 * neither a caller who hangs up nor a crash can hide it. A line shows only the fields that the operation's declaration
 * lists under `audit`, never a whole body.
 */
import type { Operation } from '#api/operation.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { isObject } from '#core/platform/requests/fields.ts';
import { clearTimer, setTimer, type Timer } from '#core/platform/runtime.ts';
import type { Identity } from './identity.ts';

export interface Source {
  readonly transport: 'http' | 'grpc' | 'mcp' | 'sql';
  /** The IP address at the other end of the connection. */
  readonly client: string | undefined;
}

export interface AuditedCall extends Source {
  readonly operation: Operation;
  readonly identity: Identity;
  readonly requestId: string;
  /** The path parameters, query and body of the call. The fields for the audit line are looked up in them. */
  readonly fields: readonly unknown[];
  /** `begun`, `ok`, or the code of the error. */
  readonly outcome: string;
}

const shownMax = 200;
/** Anybody can fail to log in. Beyond these limits, only the counts are logged, at the end of the period. */
const failedLogins = { periodMs: 60_000, linesOfClientMax: 10, clientsMax: 100 };
const failedLogin = { action: 'login', outcome: 'refused' };

export class AuditLog {
  readonly #logger: Logger;
  /** The failed logins of this period, by client. */
  readonly #failures = new Map<string, number>();
  #period: Timer | undefined;

  /** Audit lines are written whatever the log level is, unless it is `silent`. */
  constructor(logger: Logger) {
    this.#logger = logger.level === 'silent' ? logger : logger.child({ audit: true }, { level: 'info' });
  }

  write({ operation: { audit }, identity, fields, ...call }: AuditedCall): void {
    if (audit === undefined) return;
    const { action, onlyWith, each } = audit;
    if (onlyWith?.some((name) => fields.some((place) => valueIn(place, name))) === false) return;
    const caller = { principal: identity.principal, tenant: identity.rights.tenant ?? undefined };
    for (const part of each === undefined ? [{}] : fields.filter(isObject).flatMap(each)) {
      const target = targetOf(audit.fields, [part, ...fields]);
      this.#logger.info({ ...caller, action, target, ...call }, 'audited call');
    }
  }

  /** `reason` must not contain the credentials. */
  writeFailedLogin({ transport, client = 'unknown' }: Source, reason: string): void {
    const isTracked = this.#failures.has(client) || this.#failures.size < failedLogins.clientsMax;
    const countedAs = isTracked ? client : 'others';
    const count = (this.#failures.get(countedAs) ?? 0) + 1;
    this.#failures.set(countedAs, count);
    this.#period ??= setTimer(() => this.flush(), failedLogins.periodMs).unref();
    if (count <= failedLogins.linesOfClientMax)
      this.#logger.info(
        { ...failedLogin, transport, client, reason: reason.slice(0, shownMax) },
        'failed login',
      );
  }

  /** Logs how many failed logins have no line of their own, and begins a new period. */
  flush(): void {
    for (const [client, failures] of this.#failures) {
      const count = failures - failedLogins.linesOfClientMax;
      if (count > 0) this.#logger.info({ ...failedLogin, client, count }, 'further failed logins');
    }
    this.#failures.clear();
    clearTimer(this.#period);
    this.#period = undefined;
  }
}

const valueIn = (place: unknown, name: string): unknown =>
  typeof place === 'object' && place !== null && Object.hasOwn(place, name)
    ? (place as Record<string, unknown>)[name]
    : undefined;

function shown(value: unknown): unknown {
  if (typeof value === 'string') return value.slice(0, shownMax);
  if (Array.isArray(value))
    return value
      .slice(0, 100)
      .filter((name) => typeof name === 'string')
      .map(shown);
  return typeof value === 'number' || typeof value === 'boolean' ? value : undefined;
}

function targetOf(names: readonly string[], places: readonly unknown[]): Record<string, unknown> {
  const target: Record<string, unknown> = {};
  for (const name of names) for (const place of places) target[name] ??= shown(valueIn(place, name));
  return target;
}

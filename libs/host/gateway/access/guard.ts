/**
 * Authenticates callers, and decides which operations they may call.
 *
 * If API keys or JWTs are configured, every call except health needs one, with the capability that the declaration of
 * its operation names.
 *
 * Without API keys and JWTs, the gateway only binds loopback addresses, and every local caller may do everything.
 * Browsers may then only call from pages of the gateway itself. Without this rule, any web page could call the gateway
 * through the user's browser.
 */
import { timingSafeEqual } from 'node:crypto';
import { isIP } from 'node:net';
import type { Operation } from '#api/operation.ts';
import { digestOf, parseApiKey, type ApiKey } from '#core/platform/access/api-key.ts';
import {
  anonymous,
  isTenantName,
  Rights,
  tenantNameRule,
  type Capability,
} from '#core/platform/access/rights.ts';
import { secretsOf } from '#core/platform/secrets/secrets.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { isOfTenant } from '#core/tables/tenants.ts';
import type { Identity } from './identity.ts';
import { looksLikeJwt, acceptsJwts, JwtVerifier } from './jwt.ts';
import type { KeySet } from './key-set.ts';

/** The parts of a request that identify its caller. */
export interface Credentials {
  readonly authorization: unknown;
  readonly apiKey: unknown;
  /** The tenant as which the caller wants to act. */
  readonly tenant: unknown;
}

/** A call to be checked: its operation, and the fields that may name a collection. */
export interface Asked {
  readonly operation: Operation;
  readonly path: Readonly<Record<string, unknown>>;
  readonly query: Readonly<Record<string, unknown>>;
  /**
   * Set if the caller has named the collection by an alias. A refusal must not reveal the collection behind the alias.
   */
  readonly alias?: string | undefined;
}

export interface GuardOptions {
  /** Throws `conflict_not_found`. */
  readonly findConflict: (
    id: string,
  ) => Promise<{ readonly collection: string; readonly key: string; readonly hasTenants: boolean }>;
}

/** Called with the reason when a caller cannot be authenticated. */
type OnFailedLogin = (reason: string) => void;

type Headers = Readonly<Record<string, string | string[] | undefined>>;

const everyone: Identity = { principal: anonymous, rights: Rights.all };
/**
 * The identity of a caller without credentials. It has no rights, so it can call only operations that need no rights.
 */
export const nobody: Identity = { principal: anonymous, rights: Rights.none };

export const isLoopbackHost = (host: string): boolean => {
  const bare = host.replace(/^\[|\]$/g, '').toLowerCase();
  if (bare === 'localhost' || bare === '::1' || bare.endsWith('.localhost')) return true;
  return isIP(bare) === 4 && bare.startsWith('127.');
};

const asksWho = (settings: Settings): boolean => settings.apiKeys !== undefined || acceptsJwts(settings);

/** Refuses to bind an address that other machines can reach if no API keys or JWTs are configured. */
export function checkBinding(settings: Settings): void {
  if (!asksWho(settings) && !isLoopbackHost(settings.host)) {
    throw new PgquorumError(
      'settings_invalid',
      `PGQUORUM_HOST: ${settings.host} is not a loopback address; to listen on it, set PGQUORUM_API_KEYS or ` +
        'configure JWTs',
    );
  }
}

type KnownKey = ApiKey & {
  readonly entry: string;
  readonly revoked: AbortSignal;
  readonly revoke: () => void;
};

function knownKey(entry: string): KnownKey {
  const controller = new AbortController();
  return { ...parseApiKey(entry), entry, revoked: controller.signal, revoke: () => controller.abort() };
}

export class Guard {
  /** Once true, it stays true. Removing the last key must not open the gateway to everybody. */
  #asks: boolean;
  #keys: readonly KnownKey[] = [];
  readonly #jwtVerifier: JwtVerifier | null;
  readonly #options: GuardOptions;

  constructor(settings: Settings, options: GuardOptions) {
    this.#asks = asksWho(settings);
    const reloaded = secretsOf(settings).settings;
    this.#takeKeys(reloaded.current);
    reloaded.onChange((current) => this.#takeKeys(current));
    this.#jwtVerifier = acceptsJwts(settings) ? new JwtVerifier(settings) : null;
    this.#options = options;
  }

  #takeKeys({ apiKeys = [] }: Settings): void {
    const before = new Map(this.#keys.map((key) => [key.entry, key]));
    this.#keys = apiKeys.map((entry) => before.get(entry) ?? knownKey(entry));
    this.#asks ||= apiKeys.length > 0;
    for (const { entry, revoke } of before.values()) if (!apiKeys.includes(entry)) revoke();
  }

  get keySet(): KeySet | null {
    return this.#jwtVerifier?.keySet ?? null;
  }

  /**
   * Identifies the caller of an HTTP request. `operation` is undefined if there is no such route. Only authenticated
   * callers learn that a route does not exist.
   */
  async identifyHttp(
    headers: Headers,
    operation: Operation | undefined,
    onFailed?: OnFailedLogin,
  ): Promise<Identity> {
    if (!this.#asks) checkOwnPage(headers, operation);
    const credentials = {
      authorization: headers['authorization'],
      apiKey: headers['x-api-key'],
      tenant: headers['pgquorum-tenant'],
    };
    if (operation?.needs !== 'no key') return this.identify(credentials, onFailed);
    // This operation needs no API key (health, for example). A caller without valid credentials is served too, but sees
    // no node names.
    const hasTried = (credentials.apiKey ?? credentials.authorization) !== undefined;
    return this.identify(credentials, hasTried ? onFailed : undefined).catch(() => nobody);
  }

  async identify(credentials: Credentials, onFailed?: OnFailedLogin): Promise<Identity> {
    try {
      return actingAs(await this.#authenticate(credentials), credentials.tenant);
    } catch (cause) {
      if (hasCode(cause, 'unauthenticated', 'identity_unavailable')) onFailed?.(cause.detail);
      throw cause;
    }
  }

  async #authenticate({ authorization, apiKey }: Credentials): Promise<Identity> {
    if (!this.#asks) return everyone;
    const named = typeof apiKey === 'string' && apiKey !== '' ? apiKey : null;
    const presented = named ?? bearerOf(authorization);
    if (presented === null) throw new PgquorumError('unauthenticated', 'the request has no API key or JWT');
    const found = findKey(this.#keys, presented);
    if (found !== undefined) return found;
    if (this.#jwtVerifier !== null && named === null && looksLikeJwt(presented))
      return this.#jwtVerifier.identify(presented);
    throw new PgquorumError('unauthenticated', 'the API key is not known');
  }

  /** Throws `permission_denied`. */
  async check({ rights }: Identity, { operation, path, query, alias }: Asked): Promise<void> {
    if (refusesTenant(rights, operation))
      throw new PgquorumError(
        'permission_denied',
        `tenant ${rights.tenant}: ${operation.id} is not an operation for tenants`,
      );
    if (operation.topology === true && !rights.has('topology:read')) throw denied(['topology:read'], null);
    const { on, params } = operation;
    const needs = operation.needs as readonly Capability[];
    if (on === 'conflict' && rights.tenant !== null) return this.#checkConflict(rights, needs, path['id']);
    if (allows(rights, operation, null)) return;
    if (on === 'conflict') return this.#checkConflict(rights, needs, path['id']);
    const name = on === undefined ? undefined : (params?.shape[on] === undefined ? query : path)[on];
    const collection = typeof name === 'string' && name !== '' ? name : null;
    if (!allows(rights, operation, collection)) throw denied(needs, alias ?? collection);
  }

  /**
   * Checks access to a conflict record. A caller with no right on its collection, or of another tenant, gets "not
   * found", and so does not learn whether the record exists.
   */
  async #checkConflict(rights: Rights, needs: readonly Capability[], id: unknown): Promise<void> {
    const text = typeof id === 'string' ? id.toLowerCase() : '';
    const { collection, key, hasTenants } = await this.#options.findConflict(text);
    if (
      !rights.knows(collection) ||
      (rights.tenant !== null && !(hasTenants && isOfTenant(rights.tenant, key)))
    )
      throw new PgquorumError('conflict_not_found', `conflict ${text}`);
    if (!rights.hasAny(needs, collection)) throw denied(needs, collection);
  }
}

/** Binds the identity to the requested tenant. An empty tenant name is refused: it must never mean "all tenants". */
function actingAs(identity: Identity, tenant: unknown): Identity {
  if (tenant === undefined) return identity;
  if (!isTenantName(tenant)) throw new PgquorumError('invalid_request', `Pgquorum-Tenant: ${tenantNameRule}`);
  const { rights } = identity;
  if (rights.tenant !== null && rights.tenant !== tenant)
    throw new PgquorumError(
      'permission_denied',
      `Pgquorum-Tenant: the caller is bound to tenant ${rights.tenant}`,
    );
  return { ...identity, rights: rights.boundTo(tenant) };
}

const refusesTenant = ({ tenant }: Rights, { needs, tenants }: Operation): boolean =>
  tenant !== null && needs !== 'no key' && tenants !== true;

/** Whether the rights allow the operation on `collection`. Pass null for a call that names no collection. */
export function allows(rights: Rights, operation: Operation, collection: string | null): boolean {
  const { needs, on, anywhere, topology } = operation;
  if (refusesTenant(rights, operation)) return false;
  if (topology === true && !rights.has('topology:read')) return false;
  if (typeof needs === 'string') return true;
  if (anywhere === true && collection === null) return rights.hasAnywhere(needs);
  return rights.hasAny(needs, on === undefined && anywhere !== true ? null : collection);
}

export const denied = (needs: readonly string[], collection: string | null): PgquorumError =>
  new PgquorumError(
    'permission_denied',
    `needs ${needs.join(' or ')}${collection === null ? '' : ` on ${collection.slice(0, 48)}`}`,
  );

/** Finds the API key. Always compares with all API keys, so that the timing does not reveal which one matches. */
function findKey(keys: readonly KnownKey[], presented: string): Identity | undefined {
  const digest = digestOf(presented);
  let found: KnownKey | undefined;
  for (const key of keys) if (timingSafeEqual(key.digest, digest)) found = key;
  return found && { principal: found.principal, rights: found.rights, revoked: found.revoked };
}

const bearerOf = (authorization: unknown): string | null =>
  typeof authorization === 'string' ? (/^Bearer +(\S+) *$/i.exec(authorization)?.[1] ?? null) : null;

/**
 * Values of the header Sec-Fetch-Site for requests that do not come from another site. Browsers send it with every
 * request, also with those that have no `Origin`: images, scripts, frames and new windows of any page.
 */
const ownSites: readonly unknown[] = [undefined, 'same-origin', 'none'];

function checkOwnPage(headers: Headers, operation: Operation | undefined): void {
  const { host, origin } = headers;
  const refuse = (detail: string) => new PgquorumError('host_not_allowed', detail);
  if (typeof host === 'string' && !isLoopbackHost(host.replace(/:\d+$/, '')))
    throw refuse('without API keys, the gateway answers only requests to a loopback host');
  if (typeof origin === 'string' && (!URL.canParse(origin) || new URL(origin).host !== host))
    throw refuse('the request comes from a web page of another origin');
  // Other sites may link to the console's page. That page needs no API key and contains no data, so it is exempt.
  if (operation?.needs !== 'no key' && !ownSites.includes(headers['sec-fetch-site']))
    throw refuse('the request comes from a web page of another origin');
}

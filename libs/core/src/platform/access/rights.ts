/**
 * What a caller may do. Rights are a list of capabilities. Capabilities on vectors and collections can be limited to
 * some collections. No capability includes another one. Pure.
 *
 * As text, grants are separated by `;`. Each grant is `<capability>[+<capability>…][@<collection>[+<collection>…]]`.
 * `*` means every capability. A collection name that ends with `*` means every collection whose name begins with that
 * text. Example: `vectors:read+vectors:write@docs+notes_*;cluster:read`
 *
 * `tenant=<name>` in the place of a grant limits all grants to that tenant.
 */
import { isObject } from '../requests/fields.ts';

/** The name of every caller if the gateway requires no authentication. */
export const anonymous = 'anonymous';

/** These capabilities can be limited to some collections. */
export const collectionCapabilities = [
  'vectors:read',
  'vectors:write',
  'collections:admin',
  'conflicts:write',
] as const;
/** These capabilities are for the whole cluster. */
export const clusterCapabilities = [
  'cluster:read',
  'cluster:admin',
  'topology:read',
  'leases:read',
  'leases:write',
  'backups:admin',
] as const;

export type CollectionCapability = (typeof collectionCapabilities)[number];
export type Capability = CollectionCapability | (typeof clusterCapabilities)[number];

export const allCapabilities: readonly Capability[] = [...collectionCapabilities, ...clusterCapabilities];

const isCapability = (text: string): text is Capability =>
  (allCapabilities as readonly string[]).includes(text);
const isOfCollections = (capability: Capability): capability is CollectionCapability =>
  (collectionCapabilities as readonly string[]).includes(capability);

/** A caller that acts as a tenant keeps only these capabilities. The other capabilities would affect all tenants. */
const tenantCapabilities: readonly Capability[] = [
  'vectors:read',
  'vectors:write',
  'conflicts:write',
  'topology:read',
];

/**
 * A tenant's name is the prefix of its row keys, so it must have no slash and need no quoting. This pattern is also
 * used in SQL.
 */
export const tenantNameSource = '[A-Za-z0-9][A-Za-z0-9_.:@-]*';
export const tenantLengthMax = 128;
export const tenantNameRule =
  'the name of a tenant begins with a letter or a digit, ' +
  `and has at most ${tenantLengthMax} of A-Z, a-z, 0-9 and _.:@-`;
const tenantPattern = new RegExp(`^${tenantNameSource}$`);

export const isTenantName = (name: unknown): name is string =>
  typeof name === 'string' && name.length <= tenantLengthMax && tenantPattern.test(name);

const collectionPattern = /^[a-z][a-z0-9_]{0,47}\*?$|^\*$/;

/** The message never repeats the wrong part of the text, because that part may be a secret. */
export class GrantMistake extends Error {}

export interface Grant {
  readonly capabilities: readonly Capability[];
  /** Names of collections, and beginnings of names followed by `*`. Null: all collections. */
  readonly collections: readonly string[] | null;
}

export class Rights {
  static readonly all = new Rights([{ capabilities: allCapabilities, collections: null }]);
  static readonly none = new Rights([]);

  /** Capabilities that are not limited to some collections. */
  readonly #everywhere: ReadonlySet<Capability>;
  readonly #grants: readonly Grant[];
  /** The tenant to whose rows the rights are limited. */
  readonly tenant: string | null;

  constructor(grants: readonly Grant[], tenant: string | null = null) {
    this.tenant = tenant;
    this.#everywhere = new Set(
      grants.flatMap(({ capabilities, collections }) => (collections === null ? capabilities : [])),
    );
    this.#grants = grants.filter(({ collections }) => collections !== null);
  }

  /**
   * Limits the rights to a tenant. Throws a GrantMistake if the name is not valid, or if the rights already have
   * another tenant.
   */
  boundTo(tenant: unknown): Rights {
    if (!isTenantName(tenant)) throw new GrantMistake(tenantNameRule);
    if (this.tenant !== null && this.tenant !== tenant) throw new GrantMistake('names two different tenants');
    const grants = [{ capabilities: [...this.#everywhere], collections: null }, ...this.#grants].map(
      (grant) => ({
        ...grant,
        capabilities: grant.capabilities.filter((capability) => tenantCapabilities.includes(capability)),
      }),
    );
    return new Rights(grants, tenant);
  }

  /** `*` for all collections, followed by each collection name or pattern that a grant names. */
  get patterns(): string[] {
    return [...new Set(['*', ...this.#grants.flatMap(({ collections }) => collections!)])];
  }

  /** If `collection` is null, the caller needs the capability for all collections. */
  has(capability: Capability, collection: string | null = null): boolean {
    if (this.#everywhere.has(capability)) return true;
    if (collection === null) return false;
    return this.#grants.some(
      ({ capabilities, collections }) =>
        capabilities.includes(capability) && collections!.some((pattern) => covers(pattern, collection)),
    );
  }

  hasAny(capabilities: readonly Capability[], collection: string | null = null): boolean {
    return capabilities.some((capability) => this.has(capability, collection));
  }

  /** Whether the caller has one of the capabilities on at least one collection. */
  hasAnywhere(wanted: readonly Capability[]): boolean {
    return (
      this.hasAny(wanted) ||
      this.#grants.some(({ capabilities }) => capabilities.some((capability) => wanted.includes(capability)))
    );
  }

  /**
   * Whether the caller may see the row keys of the collection, which count as row data. `collection` is taken from a
   * field of a response, so it may have any type.
   */
  seesKeysOf(collection: unknown): boolean {
    return this.hasAny(seesKeys, typeof collection === 'string' ? collection : null);
  }

  /** Whether the caller has any capability on the collection. */
  knows(collection: string): boolean {
    return this.hasAny(collectionCapabilities, collection);
  }
}

const seesKeys: readonly Capability[] = ['vectors:read', 'conflicts:write'];

const covers = (pattern: string, collection: string): boolean =>
  pattern.endsWith('*') ? collection.startsWith(pattern.slice(0, -1)) : pattern === collection;

/** Throws a GrantMistake if the text is not valid. */
export function parseRights(...texts: readonly string[]): Rights {
  const parts = texts.flatMap((text) => text.split(';'));
  const tenantOf = (part: string) => /^tenant=(.*)$/s.exec(part.trim())?.[1];
  const rights = new Rights(parseGrants(parts.filter((part) => tenantOf(part) === undefined)));
  return parts.flatMap((part) => tenantOf(part) ?? []).reduce((bound, name) => bound.boundTo(name), rights);
}

function parseGrants(parts: readonly string[]): Grant[] {
  return parts.map((part) => {
    const [capabilities = '', collections, ...more] = part.split('@');
    if (more.length > 0) throw new GrantMistake('a grant has more than one "@"');
    return makeGrant(capabilities.trim().split('+'), collections?.trim().split('+') ?? null);
  });
}

/** Throws a GrantMistake if a name is not valid. */
export function makeGrant(capabilities: readonly string[], collections: readonly string[] | null): Grant {
  const every = capabilities.includes('*');
  const wrong = capabilities.find((capability) => capability !== '*' && !isCapability(capability));
  if (capabilities.length === 0 || wrong !== undefined)
    throw new GrantMistake(`a capability must be * or one of ${allCapabilities.join(', ')}`);
  if (collections === null)
    return { capabilities: every ? allCapabilities : (capabilities as Capability[]), collections: null };
  if (collections.length === 0 || collections.some((name) => !collectionPattern.test(name)))
    throw new GrantMistake('a collection must be a name, or the beginning of a name followed by *');
  const named = every ? [...collectionCapabilities] : (capabilities as Capability[]);
  if (!named.every(isOfCollections))
    throw new GrantMistake(`only ${collectionCapabilities.join(', ')} can be granted for single collections`);
  return { capabilities: named, collections };
}

/**
 * Parses the claim of a JWT that says what its bearer may do. It is a text of grants, a list of such texts, or
 * `{"capabilities": [...], "collections": [...], "tenant": "..."}`. A JWT without the claim gives no rights. Throws a
 * GrantMistake if the claim cannot be parsed.
 */
export function rightsOfClaim(claim: unknown): Rights {
  if (claim === undefined || claim === null) return Rights.none;
  if (typeof claim === 'string') return parseRights(claim);
  if (isTexts(claim)) return parseRights(...claim);
  if (!isObject(claim)) throw new GrantMistake('the claim must be a string, a list of strings or an object');
  const { capabilities, collections = null, tenant, ...rest } = claim;
  if (Object.keys(rest).length > 0)
    throw new GrantMistake('the claim must have only the fields capabilities, collections and tenant');
  if (!isTexts(capabilities) || (collections !== null && !isTexts(collections)))
    throw new GrantMistake('capabilities and collections must be lists of strings');
  const rights = new Rights([makeGrant(capabilities, collections)]);
  return tenant === undefined ? rights : rights.boundTo(tenant);
}

const isTexts = (value: unknown): value is string[] =>
  Array.isArray(value) && value.every((element) => typeof element === 'string');

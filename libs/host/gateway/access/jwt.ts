/**
 * Verifies JWTs. The key for a JWT depends on the settings and on the algorithm that the JWT names: HS256
 * only uses the secret, RS256 and ES256 only use public keys. So a public key is never used as a secret. All other
 * algorithms are refused, especially "none".
 */
import { createPublicKey, createSecretKey, type KeyObject } from 'node:crypto';
import {
  decodeProtectedHeader,
  errors,
  jwtVerify,
  type CryptoKey,
  type JWTHeaderParameters,
  type JWTPayload,
} from 'jose';
import { GrantMistake, rightsOfClaim, type Rights } from '#core/platform/access/rights.ts';
import { pemBlocks, readSettingFile } from '#core/platform/secrets/certificates.ts';
import { Reloaded, secretsOf } from '#core/platform/secrets/secrets.ts';
import { linesOf, type Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Identity } from './identity.ts';
import { KeySet } from './key-set.ts';

const publicKeySetting = 'PGQUORUM_JWT_PUBLIC_KEY_FILE';
const clockToleranceS = 30;
const subjectCharactersMax = 200;

type FindKey = (header: JWTHeaderParameters) => Promise<KeyObject | CryptoKey>;

export const acceptsJwts = ({ jwtSecret, jwtPublicKeyFile, jwtJwksUrl }: Settings): boolean =>
  jwtSecret !== undefined || jwtPublicKeyFile !== undefined || jwtJwksUrl !== undefined;

/** Whether the text has the form of a JWT. */
export const looksLikeJwt = (text: string): boolean => /^[\w-]+\.[\w-]+\.[\w-]*$/.test(text);

export class JwtVerifier {
  readonly keySet: KeySet | null;
  readonly #settings: Settings;
  readonly #findersFor: (algorithm: string) => FindKey[];

  /** Throws `settings_invalid`. */
  constructor(settings: Settings) {
    this.#settings = settings;
    this.keySet = settings.jwtJwksUrl === undefined ? null : new KeySet(settings.jwtJwksUrl, settings);
    this.#findersFor = findersOf(settings, this.keySet);
  }

  /** Throws `unauthenticated` or `identity_unavailable`. */
  async identify(jwt: string): Promise<Identity> {
    const { jwtClaim, jwtTenantClaim } = this.#settings;
    const payload = await this.#verify(jwt);
    const { sub, exp } = payload;
    if (typeof sub !== 'string' || sub === '' || sub.length > subjectCharactersMax)
      throw refused(`the claim sub of the JWT must have 1 to ${subjectCharactersMax} characters`);
    const granted = readClaim(payload, jwtClaim, rightsOfClaim);
    const bind = (tenant: unknown): Rights => {
      // The tenant claim is required. Otherwise a JWT that lacks it by mistake would get the rows of all tenants.
      if (tenant === undefined) throw new GrantMistake('is missing');
      return granted.boundTo(Number.isSafeInteger(tenant) ? String(tenant) : tenant);
    };
    return {
      principal: `jwt:${sub}`,
      rights: jwtTenantClaim === undefined ? granted : readClaim(payload, jwtTenantClaim, bind),
      expiresAtMs: (exp! + clockToleranceS) * 1000,
    };
  }

  async #verify(jwt: string): Promise<JWTPayload> {
    const { jwtIssuer: issuer, jwtAudience: audience } = this.#settings;
    try {
      const { alg = 'none' } = decodeProtectedHeader(jwt);
      const finders = this.#findersFor(alg);
      const last = finders.pop();
      if (last === undefined) throw refused('the gateway does not accept JWTs with this algorithm');
      const options = {
        algorithms: [alg],
        clockTolerance: clockToleranceS,
        requiredClaims: ['exp', 'sub'],
        ...(issuer === undefined ? {} : { issuer }),
        ...(audience === undefined ? {} : { audience }),
      };
      // There are several keys while one replaces another.
      for (const find of finders)
        try {
          return (await jwtVerify(jwt, find, options)).payload;
        } catch (cause) {
          if (!(cause instanceof errors.JWSSignatureVerificationFailed)) throw cause;
        }
      return (await jwtVerify(jwt, last, options)).payload;
    } catch (cause) {
      if (cause instanceof PgquorumError) throw cause;
      throw refused(reasonOf(cause), cause);
    }
  }
}

function readClaim(payload: JWTPayload, name: string, read: (claim: unknown) => Rights): Rights {
  try {
    return read(payload[name]);
  } catch (cause) {
    if (cause instanceof GrantMistake) throw refused(`the claim ${name} of the JWT: ${cause.message}`);
    throw cause;
  }
}

interface VerifyingKey {
  readonly algorithm: string;
  readonly key: KeyObject;
}

/** Returns a function that gives the current keys for an algorithm. */
function findersOf(settings: Settings, keySet: KeySet | null): (algorithm: string) => FindKey[] {
  checkPublicKeySettings(settings);
  const secrets = secretsOf(settings);
  let shared = secretKeysOf(secrets.settings.current);
  secrets.settings.onChange((current) => (shared = secretKeysOf(current)));
  const file = settings.jwtPublicKeyFile;
  const publicKeys =
    file === undefined
      ? null
      : secrets.follow(publicKeySetting, () =>
          Reloaded.of(() => readSettingFile(publicKeySetting, file), parsePublicKeys),
        );
  return (wanted) =>
    keySet !== null && ['RS256', 'ES256'].includes(wanted)
      ? [(header) => keySet.find(header)]
      : [...shared, ...(publicKeys?.current ?? [])]
          .filter(({ algorithm }) => algorithm === wanted)
          .map(
            ({ key }) =>
              () =>
                Promise.resolve(key),
          );
}

const secretKeysOf = ({ jwtSecret }: Settings): VerifyingKey[] =>
  (jwtSecret === undefined ? [] : linesOf(jwtSecret)).map((secret) => ({
    algorithm: 'HS256',
    key: createSecretKey(secret, 'utf8'),
  }));

function checkPublicKeySettings({ jwtPublicKeyFile, jwtJwksUrl, jwtAudience }: Settings): void {
  if (jwtPublicKeyFile === undefined && jwtJwksUrl === undefined) return;
  if (jwtAudience === undefined)
    throw invalid(
      'PGQUORUM_JWT_AUDIENCE: is required; without it, the gateway would accept JWTs that were issued for other ' +
        'services',
    );
  if (jwtPublicKeyFile !== undefined && jwtJwksUrl !== undefined)
    throw invalid('PGQUORUM_JWT_PUBLIC_KEY_FILE and PGQUORUM_JWT_JWKS_URL: set only one of them');
}

function parsePublicKeys(text: string): VerifyingKey[] {
  const blocks = pemBlocks(text);
  return (blocks.length === 0 ? [text] : blocks).map(parsePublicKey);
}

function parsePublicKey(pem: string): VerifyingKey {
  try {
    const key = createPublicKey(pem);
    const { modulusLength = 0, namedCurve } = key.asymmetricKeyDetails ?? {};
    if (key.asymmetricKeyType === 'rsa' && modulusLength >= 2048) return { algorithm: 'RS256', key };
    if (key.asymmetricKeyType === 'ec' && namedCurve === 'prime256v1') return { algorithm: 'ES256', key };
  } catch (cause) {
    throw new PgquorumError(
      'settings_invalid',
      'PGQUORUM_JWT_PUBLIC_KEY_FILE: must be a PEM file with a public key',
      { cause },
    );
  }
  throw invalid('PGQUORUM_JWT_PUBLIC_KEY_FILE: must be an RSA key of at least 2048 bits, or a P-256 key');
}

const invalid = (detail: string): PgquorumError => new PgquorumError('settings_invalid', detail);
const refused = (detail: string, cause?: unknown): PgquorumError =>
  new PgquorumError('unauthenticated', detail, { cause });

/** Says why a JWT was refused. The text never contains the JWT itself. */
function reasonOf(cause: unknown): string {
  if (cause instanceof errors.JWTExpired) return 'the JWT has expired';
  if (cause instanceof errors.JWTClaimValidationFailed)
    return `the claim ${cause.claim} of the JWT ${cause.reason === 'missing' ? 'is missing' : 'has a wrong value'}`;
  return 'the JWT cannot be verified';
}

/**
 * The public keys of an identity provider (JWKS). While the provider is down, the last good keys serve for a limited
 * time. This class alone decides when to fetch them, so forged tokens cannot cause a flood of fetches.
 */
import { createRemoteJWKSet, errors, type CryptoKey, type JWSHeaderParameters } from 'jose';
import type { KeySetOutage } from '#core/health/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { monotonicMs } from '#core/platform/runtime.ts';

export type KeySetTimes = Pick<Settings, 'keySetFreshMs' | 'keySetKeptMs' | 'keySetPauseMs'>;

export class KeySet {
  readonly #keys: ReturnType<typeof createRemoteJWKSet>;
  readonly #times: KeySetTimes;
  #fetchedAtMs = -Infinity;
  #nextFetchAtMs = 0;
  #fetching: Promise<void> | undefined;
  /** Why the last fetch has failed. */
  #failure: string | undefined;

  constructor(url: string, times: KeySetTimes) {
    const limits = { timeoutDuration: 5000, cooldownDuration: Infinity, cacheMaxAge: Infinity };
    this.#keys = createRemoteJWKSet(new URL(url), limits);
    this.#times = times;
  }

  get #ageMs(): number {
    return monotonicMs() - this.#fetchedAtMs;
  }

  /** Also fetches ahead, so that requests rarely wait, and health follows the provider while no JWT arrives. */
  check(): KeySetOutage | undefined {
    if (this.#failure !== undefined || this.#ageMs > this.#times.keySetFreshMs / 2) void this.#fetch();
    if (this.#failure === undefined) return undefined;
    return { why: this.#failure, leftMs: Math.max(0, this.#times.keySetKeptMs - this.#ageMs) };
  }

  /** Throws `identity_unavailable`, or an error of jose. */
  async find(header: JWSHeaderParameters): Promise<CryptoKey> {
    const { keySetFreshMs, keySetKeptMs } = this.#times;
    // During a known outage, requests do not wait for the next attempt.
    const waitsAfterMs = this.check() === undefined ? keySetFreshMs : keySetKeptMs;
    if (this.#ageMs > waitsAfterMs) await this.#fetching;
    if (this.#ageMs > keySetKeptMs) throw unavailable();
    try {
      return await this.#keys(header);
    } catch (cause) {
      if (!(cause instanceof errors.JWKSNoMatchingKey)) throw cause;
      await this.#fetch();
      if (this.#failure !== undefined) throw unavailable();
      return this.#keys(header);
    }
  }

  /** Never rejects. Does nothing during the pause after a fetch. */
  async #fetch(): Promise<void> {
    if (monotonicMs() >= this.#nextFetchAtMs) await (this.#fetching ??= this.#reload());
  }

  async #reload(): Promise<void> {
    try {
      await this.#keys.reload();
      this.#fetchedAtMs = monotonicMs();
      this.#failure = undefined;
    } catch (error) {
      // The messages of jose quote neither the address nor the answer.
      const { cause } = error as { cause?: { code?: string } };
      this.#failure = error instanceof errors.JOSEError ? error.message : (cause?.code ?? 'no answer');
    }
    this.#nextFetchAtMs = monotonicMs() + this.#times.keySetPauseMs;
    this.#fetching = undefined;
  }
}

const unavailable = (): PgquorumError =>
  new PgquorumError('identity_unavailable', 'the keys cannot be read from PGQUORUM_JWT_JWKS_URL');

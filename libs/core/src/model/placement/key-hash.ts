/**
 * The hash of a key: the first 32 bits of the sha256 of the key's canonical text. SQL computes the same
 * (`pgquorum.key_hash`), and tests compare both with fixed values. Never change this hash: every key of every user
 * would move to another shard.
 */
import { hash } from 'node:crypto';

/** Uses the one-shot `hash` and parses its hexadecimal result. That is five times as fast as a Hash object. */
export const keyHash = (key: string): number => Number.parseInt(hash('sha256', key).slice(0, 8), 16);

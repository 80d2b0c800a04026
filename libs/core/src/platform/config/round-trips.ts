/** Reads PGQUORUM_ROUND_TRIP_MS: the simulated round-trip times between the three embedded nodes. Pure. */
import { PgquorumError } from '../errors/error.ts';

export interface RoundTrip {
  readonly between: readonly [string, string];
  readonly ms: number;
}

type Parsed =
  | { readonly kind: 'valid'; readonly roundTrips: readonly RoundTrip[] }
  | { readonly kind: 'mistake'; readonly message: string };

const pairs = [
  ['n1', 'n2'],
  ['n1', 'n3'],
  ['n2', 'n3'],
] as const;
export const roundTripMsMax = 500;

const mistake = (what: string): Parsed => ({
  kind: 'mistake',
  message:
    `${what}: give milliseconds from 0 to ${roundTripMsMax}, once (150) or for each pair ` +
    '(n1-n2=70,n2-n3=90,n1-n3=150)',
});

export function parseRoundTrips(text: string): Parsed {
  const entries = text.includes('=') ? text.split(',') : pairs.map((pair) => `${pair.join('-')}=${text}`);
  const times = new Map<(typeof pairs)[number], number>();
  for (const entry of entries) {
    const [name = '', ...rest] = entry.split('=').map((part) => part.trim());
    const time = rest.join('=');
    const pair = pairs.find(([zone, other]) => name === `${zone}-${other}` || name === `${other}-${zone}`);
    if (pair === undefined) return mistake(`"${name}" is not a pair of the nodes n1, n2 and n3`);
    if (times.has(pair)) return mistake(`${name} is listed twice`);
    if (!/^\d+$/.test(time) || Number(time) > roundTripMsMax) return mistake(`"${time}" is not a valid time`);
    times.set(pair, Number(time));
  }
  const missing = pairs.find((pair) => !times.has(pair));
  if (missing !== undefined) return mistake(`${missing.join('-')} is missing`);
  return { kind: 'valid', roundTrips: pairs.map((between) => ({ between, ms: times.get(between)! })) };
}

export function roundTripsOf(text: string): readonly RoundTrip[] {
  const parsed = parseRoundTrips(text);
  if (parsed.kind === 'valid') return parsed.roundTrips;
  throw new PgquorumError('settings_invalid', `PGQUORUM_ROUND_TRIP_MS: ${parsed.message}`);
}

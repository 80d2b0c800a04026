/**
 * The text that Postgres writes for a real or a double precision. JavaScript's text differs: it may choose a decimal
 * that lies exactly between two floats, such as 1e23, and it has no single precision. Pure.
 */

const formats = {
  real: { fractionBits: 23n, bias: 150, fixedBelow: 6 },
  'double precision': { fractionBits: 52n, bias: 1075, fixedBelow: 15 },
};
export type FloatType = keyof typeof formats;
export const isFloatType = (type: string): type is FloatType => Object.hasOwn(formats, type);

/** Minus zero is written as `0`, because -0 and 0 are the same primary key. */
export function floatText(type: FloatType, value: number): string {
  if (value === 0 || !Number.isFinite(value)) return String(value);
  if (value < 0) return `-${floatText(type, -value)}`;
  const { digits, power } = shortest(type, value);
  const exponent = power + digits.length - 1;
  if (exponent >= -4 && exponent < formats[type].fixedBelow) return String(Number(`${digits}e${power}`));
  const mantissa = digits.replace(/^(.)(?=.)/, '$1.');
  return `${mantissa}e${exponent < 0 ? '-' : '+'}${String(Math.abs(exponent)).padStart(2, '0')}`;
}

function bitsOf(type: FloatType, value: number): bigint {
  if (type === 'real') return BigInt(new Uint32Array(Float32Array.of(value).buffer)[0]!);
  return new BigUint64Array(Float64Array.of(value).buffer)[0]!;
}

const powerOf = (base: bigint, power: number): bigint => base ** BigInt(Math.max(0, power));

/**
 * Finds the decimal numbers with the fewest digits that are nearer to `value` than to any other float. Returns the one
 * that is nearest to `value`, as `digits * 10^power`.
 */
function shortest(type: FloatType, value: number): { digits: string; power: number } {
  const { fractionBits, bias } = formats[type];
  const bits = bitsOf(type, value);
  const stored = Number(bits >> fractionBits);
  const fraction = bits % (1n << fractionBits);
  // The value is `quarters * 2^binary`. Below a power of two, the next float is only half as far away.
  const quarters = 4n * (stored === 0 ? fraction : fraction + (1n << fractionBits));
  const binary = Math.max(stored, 1) - bias - 2;
  const below = fraction === 0n && stored > 1 ? 1n : 2n;
  for (let power = Math.ceil(Math.log10(value)) + 1; ; power--) {
    const quarter = powerOf(2n, binary) * powerOf(10n, -power);
    const step = powerOf(2n, -binary) * powerOf(10n, power);
    const down = (quarters * quarter) / step;
    const rest = (quarters * quarter) % step;
    const fitsDown = rest < below * quarter;
    const fitsUp = step - rest < 2n * quarter;
    if (!fitsDown && !fitsUp) continue;
    const isUpNearer = 2n * rest > step || (2n * rest === step && down % 2n === 1n);
    return { digits: String(fitsUp && (!fitsDown || isUpNearer) ? down + 1n : down), power };
  }
}

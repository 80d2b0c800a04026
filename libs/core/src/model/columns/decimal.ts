/** Exact sums of decimal texts, as Postgres writes integers and numerics. Pure. */

const scaleOf = (text: string): number => (text.includes('.') ? text.length - text.indexOf('.') - 1 : 0);

const unitsOf = (text: string, scale: number): bigint =>
  BigInt(text.replace('.', '')) * 10n ** BigInt(scale - scaleOf(text));

/** The result has as many decimals as the operand that has more. If `a` is NaN, so is the result. */
export function addDecimals(a: string, b: string): string {
  if (!/\d$/.test(a)) return a;
  const scale = Math.max(scaleOf(a), scaleOf(b));
  const sum = unitsOf(a, scale) + unitsOf(b, scale);
  const digits = String(sum < 0n ? -sum : sum).padStart(scale + 1, '0');
  const point = digits.length - scale;
  return `${sum < 0n ? '-' : ''}${digits.slice(0, point)}${scale > 0 ? `.${digits.slice(point)}` : ''}`;
}

export const negated = (text: string): string => (text.startsWith('-') ? text.slice(1) : `-${text}`);

export const isZero = (text: string): boolean => !/[1-9]/.test(text);

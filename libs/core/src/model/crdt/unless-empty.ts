/** CRDT states leave out empty values, so that equal states are equal JSON. Pure. */
export function unlessEmpty<T extends object>(value: T): T | undefined {
  // Every merge calls this, and the loop is faster than counting the keys.
  for (const key in value) if (Object.hasOwn(value, key)) return value;
  return undefined;
}

/** Raft values as JSON text. Bytes become base64. Pure. */
const tag = 'base64';

export const encode = (value: unknown): string =>
  JSON.stringify(value, function (this: Record<string, unknown>, key: string, item: unknown) {
    // Read the original value, because `item` is already the result of `toJSON` if the value is a Buffer.
    const original = this[key];
    return original instanceof Uint8Array ? { [tag]: Buffer.from(original).toString('base64') } : item;
  });

export const decode = (text: string): unknown =>
  JSON.parse(text, (_, item: unknown) => {
    const bytes = typeof item === 'object' && item !== null && Object.hasOwn(item, tag);
    return bytes ? Buffer.from((item as { [tag]: string })[tag], 'base64') : item;
  });

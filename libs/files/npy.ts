/**
 * Reads NumPy's .npy files. A matrix is read as a table with the column `embedding`. An array of one dimension is read
 * as the column `id`, and gives the ids for a matrix in another file. The format:
 * https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html
 */
import { FileError, joinBytes, type Row, type Table } from './table.ts';

type Read<T> = (view: DataView, at: number, little: boolean) => T;

/** Decodes a half-precision float by hand, because not every JavaScript engine has `getFloat16`. */
const float16: Read<number> = (view, at, little) => {
  const bits = view.getUint16(at, little);
  const sign = bits >> 15 ? -1 : 1;
  const exponent = (bits >> 10) & 0x1f;
  const fraction = (bits & 0x3ff) / 1024;
  if (exponent === 0x1f) return fraction === 0 ? sign * Infinity : NaN;
  return sign * (exponent === 0 ? fraction * 2 ** -14 : (1 + fraction) * 2 ** (exponent - 15));
};

const numbers: Readonly<Record<string, Read<number | bigint>>> = {
  f2: float16,
  f4: (view, at, little) => view.getFloat32(at, little),
  f8: (view, at, little) => view.getFloat64(at, little),
  b1: (view, at) => view.getUint8(at),
  u1: (view, at) => view.getUint8(at),
  u2: (view, at, little) => view.getUint16(at, little),
  u4: (view, at, little) => view.getUint32(at, little),
  u8: (view, at, little) => view.getBigUint64(at, little),
  i1: (view, at) => view.getInt8(at),
  i2: (view, at, little) => view.getInt16(at, little),
  i4: (view, at, little) => view.getInt32(at, little),
  i8: (view, at, little) => view.getBigInt64(at, little),
};

const rowBytesMax = 16 * 1024 * 1024;

export async function readNpy(chunks: AsyncGenerator<Uint8Array, void>): Promise<Table> {
  let held: Uint8Array = new Uint8Array(0);
  const take = async (length: number, what: string): Promise<DataView> => {
    if (length > rowBytesMax)
      throw new FileError(`${what} is larger than 16 MiB`, 'Check the shape of the array.');
    while (held.length < length) {
      const next = await chunks.next();
      if (next.done === true)
        throw new FileError(`ends in ${what}`, 'The file is cut off. Copy or save it again.');
      held = joinBytes([held, next.value]);
    }
    const view = new DataView(held.buffer, held.byteOffset, length);
    held = held.subarray(length);
    return view;
  };
  const isFirstVersion = (await take(8, 'the header')).getUint8(6) === 1;
  const size = await take(isFirstVersion ? 2 : 4, 'the header');
  const header = await take(isFirstVersion ? size.getUint16(0, true) : size.getUint32(0, true), 'the header');
  const { total, rowBytes, valuesOf } = layoutOf(new TextDecoder().decode(header));
  async function* rows(): AsyncGenerator<Row, void> {
    try {
      for (let at = 1; at <= total; at++) yield { at, values: valuesOf(await take(rowBytes, `row ${at}`)) };
    } finally {
      await chunks.return();
    }
  }
  return { format: 'NumPy', total, rows: rows() };
}

interface Layout {
  readonly total: number;
  readonly rowBytes: number;
  readonly valuesOf: (row: DataView) => { embedding: Float32Array } | { id: unknown };
}

/** The header is a Python literal: `{'descr': '<f4', 'fortran_order': False, 'shape': (3, 2), }`. */
function layoutOf(header: string): Layout {
  const [, order, kind = '', digits = ''] = /'descr':\s*'([<>|=])(\w)(\d*)/.exec(header) ?? [];
  const shape = (/'shape':\s*\(([^)]*)\)/.exec(header)?.[1]?.match(/\d+/g) ?? []).map(Number);
  const little = order !== '>';
  const size = Number(digits);
  const read = numbers[kind + digits];
  if (kind === 'O')
    throw new FileError(
      'contains pickled Python objects',
      'Save embeddings with np.save(path, np.stack(array)), and ids with np.save(path, array.astype(str)).',
    );
  // Models often return the shape (rows, 1, dimension).
  const [total = 0, ...inner] = shape.length === 3 && shape[1] === 1 ? shape.toSpliced(1, 1) : shape;
  if (shape.length === 1 && kind === 'U')
    return { total, rowBytes: size * 4, valuesOf: (row) => ({ id: unicodeOf(row, little) }) };
  if (read === undefined)
    throw new FileError(
      'does not contain plain numbers',
      `Save it with np.save(path, array.astype('float32')).`,
    );
  if (shape.length === 1 && /[iu]/.test(kind))
    return { total, rowBytes: size, valuesOf: (row) => ({ id: read(row, 0, little) }) };
  const [dimension] = inner;
  if (dimension === undefined || inner.length > 1)
    throw new FileError(
      `has the shape (${shape.join(', ')}), but embeddings have the shape (rows, dimension)`,
      'Save it with np.save(path, array.reshape(-1, dimension)).',
    );
  if (/'fortran_order':\s*True/.test(header))
    throw new FileError(
      'is in Fortran order, column by column',
      'Save it with np.save(path, np.ascontiguousarray(array)).',
    );
  const valuesOf = (row: DataView) => {
    const embedding = new Float32Array(dimension);
    for (let at = 0; at < dimension; at++) embedding[at] = Number(read(row, at * size, little));
    return { embedding };
  };
  return { total, rowBytes: dimension * size, valuesOf };
}

/** Decodes a NumPy string, which is UTF-32 padded with zeros. */
function unicodeOf(row: DataView, little: boolean): string {
  const points = Array.from({ length: row.byteLength / 4 }, (_, at) => row.getUint32(at * 4, little));
  return String.fromCodePoint(...points.slice(0, points.findLastIndex((point) => point !== 0) + 1));
}

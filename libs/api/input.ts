/**
 * Checks a request against its declaration, and builds the input of the gateway method that serves it. All transports
 * use this module.
 *
 * Parameters of the path and headers are passed on as texts. They are not checked here, because the method that looks
 * them up knows the right error: for example, a malformed id of a job is `job_not_found`.
 */
import { z } from 'zod';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { checkFields, invalid, isObject, parseWith, valuesIn } from '#core/platform/requests/fields.ts';
import { isRawNumber } from '#core/platform/requests/lossless-json.ts';
import { fieldOfHeader, type InputOf, type Operation } from './operation.ts';
import { formOf, isJson } from './wire.ts';

type Fields = Readonly<Record<string, unknown>>;

export interface HttpParts {
  readonly params: Fields;
  readonly query: Fields;
  /** With names in lower case. */
  readonly headers: Fields;
  readonly body: unknown;
}

export function inputOfHttp(operation: Operation, { params, query, headers, body }: HttpParts): Fields {
  const shape = operation.query?.shape ?? {};
  checkFields(query, '', Object.keys(shape));
  const typed = Object.entries(query).map(([name, text]) => [name, valueOfText(text, shape[name])]);
  const inQuery = parsed(operation.query, Object.fromEntries(typed));
  if (operation.body !== undefined && body === undefined && operation.bodyOptional !== true)
    throw new PgquorumError('invalid_request', 'the body is empty');
  const inBody = parsed(operation.body, body === undefined ? {} : body);
  for (const name of Object.keys(inQuery))
    if (inBody[name] !== undefined && String(inBody[name]) !== String(inQuery[name]))
      throw invalid(`${name}: the query and the body name different values`);
  const named = headersOf(operation).map((header) => [fieldOfHeader(header), headers[header.toLowerCase()]]);
  return { ...inBody, ...inQuery, ...Object.fromEntries(named), ...params };
}

/** For callers that give all fields in one object: gRPC, and the library. */
export function parseInput<T extends Operation>(operation: T, fields: object): InputOf<T> {
  const { params, query, body } = operation;
  const texts = [...Object.keys(params?.shape ?? {}), ...headersOf(operation).map(fieldOfHeader)];
  const places = Object.groupBy(Object.entries(fields), ([name]) =>
    texts.includes(name) ? 'texts' : body === undefined || name in (query?.shape ?? {}) ? 'query' : 'body',
  );
  const at = (place: keyof typeof places): Fields => Object.fromEntries(places[place] ?? []);
  checkFields(at('query'), '', Object.keys(query?.shape ?? {}));
  return { ...parsed(body, at('body')), ...parsed(query, at('query')), ...at('texts') } as InputOf<T>;
}

const headersOf = ({ headers }: Operation): string[] => Object.keys(headers?.shape ?? {});

/**
 * In a query, all values are texts. Converts a text to the number or boolean that the schema expects. Any other text is
 * returned unchanged, for the schema to check.
 */
function valueOfText(text: unknown, schema: z.ZodType): unknown {
  const { core } = formOf(schema);
  if (typeof text !== 'string') return text;
  if (core instanceof z.ZodNumber && /^-?\d{1,15}(\.\d+)?$/.test(text)) return Number(text);
  if (core instanceof z.ZodBoolean && /^(true|false)$/.test(text)) return text === 'true';
  return text;
}

const unchecked = new WeakSet<z.ZodType>();

/**
 * Marks a field that is passed on as it was sent, because its validity depends on the definition of the collection.
 * Embeddings and metadata have error codes of their own, and are checked by the parsers of the hot path.
 */
export function checkedByCollection<T extends z.ZodType>(field: T): T {
  unchecked.add(field);
  return field;
}

/**
 * The maximum number of values in one field of a request. This limit is needed because zod creates an error for each
 * wrong value, and cannot stop early.
 */
const fieldValuesMax = 20_000;

const checkedParts = new WeakMap<z.ZodObject, z.ZodObject>();

/**
 * Returns the schema without its required `checkedByCollection` fields. If such a field is missing, the parser that
 * checks it later reports the error.
 */
function checkedPart(schema: z.ZodObject): z.ZodObject {
  if (!checkedParts.has(schema)) {
    const passed = Object.entries(schema.shape).filter(
      ([, fieldSchema]) => unchecked.has(fieldSchema) && !formOf(fieldSchema).isOptional,
    );
    const mask = Object.fromEntries(passed.map(([name]) => [name, true as const]));
    checkedParts.set(schema, passed.length === 0 ? schema : schema.omit(mask as never));
  }
  return checkedParts.get(schema)!;
}

function parsed(schema: z.ZodObject | undefined, value: unknown): Fields {
  if (schema === undefined) return {};
  if (!isObject(value)) throw invalid('the body: must be an object');
  checkFields(value, '', Object.keys(schema.shape));
  const { passed = [], checked = [] } = Object.groupBy(Object.entries(value), ([name]) =>
    unchecked.has(schema.shape[name]) ? 'passed' : 'checked',
  );
  // A number that was kept as raw JSON text is wrapped in an object. Refuse it where a record is expected, because zod
  // would accept that object as a record.
  for (const [name, fieldValue] of checked) {
    const form = formOf(schema.shape[name]);
    if (isRawNumber(fieldValue) && form.core instanceof z.ZodRecord)
      throw invalid(`${name}: must be an object`);
    if (!isJson(form) && valuesIn(fieldValue, fieldValuesMax) > fieldValuesMax)
      throw invalid(`${name}: has more than ${fieldValuesMax} values`);
  }
  return { ...parseWith(checkedPart(schema), Object.fromEntries(checked)), ...Object.fromEntries(passed) };
}

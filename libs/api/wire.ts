/**
 * How values travel in gRPC messages. The generator of the .proto files and the gateway follow the same rules:
 *
 * - An object is a message, a list is a repeated field, and a record is a map. Enumerations and times are texts.
 * - Any JSON is a text in a field whose name ends in `_json`.
 * - Null is not sent. In a request, a field with its zero value counts as left out, unless the field is `optional` in
 *   the .proto file. A required field that may be null is read as null if it is left out.
 *
 * `wire` declares exceptions. In the message objects of the gRPC library, names are camelCase, 64-bit integers are
 * texts, and absent fields are missing.
 */
import type { FieldBase, Type } from 'protobufjs';
import { z } from 'zod';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import { fieldOfHeader, type Operation } from './operation.ts';

export interface Wire<Value = never> {
  /** Messages do not have this field. */
  readonly httpOnly?: true;
  /** The name of the field in messages. */
  readonly field?: string;
  /** The schema that the value has in gRPC messages, if it differs from its JSON form. */
  readonly as?: z.ZodType;
  /** The hand-written message that holds the value. */
  readonly own?: string;
  /** Converts the received field to the value. If it returns undefined, the field is left out. */
  readonly read?: (sent: never) => unknown;
  /** Converts the value to the field that is sent. */
  readonly write?: (value: Value) => unknown;
}

const exceptions = new WeakMap<z.ZodType, Wire>();

/**
 * Declares an exception to the rules above. It applies wherever this schema object is used. To affect only a single
 * field, pass a new schema object, such as the result of `.optional()`.
 */
export function wire<T extends z.ZodType, Value = NonNullable<z.output<T>>>(schema: T, how: Wire<Value>): T {
  exceptions.set(schema, how as Wire);
  return schema;
}

export const httpOnly = <T extends z.ZodType>(schema: T): T => wire(schema, { httpOnly: true });

export interface Form extends Wire {
  /** The schema without `optional`, `nullable` and `default`. */
  readonly core: z.ZodType;
  readonly isOptional: boolean;
  readonly isNullable: boolean;
  readonly description: string | undefined;
}

export function formOf(schema: z.ZodType): Form {
  const isOptional = schema instanceof z.ZodOptional || schema instanceof z.ZodDefault;
  const isNullable = schema instanceof z.ZodNullable;
  const inner: Form =
    isOptional || isNullable
      ? formOf(schema.unwrap() as z.ZodType)
      : { core: schema, isOptional, isNullable, description: undefined };
  return {
    ...inner,
    isOptional: isOptional || inner.isOptional,
    isNullable: isNullable || inner.isNullable,
    description: schema.description ?? inner.description,
    ...exceptions.get(schema),
  };
}

export const isJson = ({ core }: Form): boolean =>
  core instanceof z.ZodUnknown || (core instanceof z.ZodRecord && core.valueType instanceof z.ZodUnknown);

/**
 * The fields of an object. A union of objects is one message with the fields of all its members. Null for other
 * schemas.
 */
export function shapeOf(core: z.ZodType): Record<string, z.ZodType> | null {
  if (core instanceof z.ZodObject) return core.shape;
  const shapes = core instanceof z.ZodUnion ? (core.options as z.ZodType[]).map(shapeOf) : [null];
  return shapes.includes(null) ? null : Object.assign({}, ...shapes);
}

export interface MessageField {
  /** The name in JSON. */
  readonly name: string;
  /** The name in messages, in camelCase. */
  readonly sentAs: string;
  readonly schema: z.ZodType;
  readonly form: Form;
}

export const messageFields = (core: z.ZodType): MessageField[] =>
  Object.entries(shapeOf(core) ?? {}).flatMap(([name, schema]) => {
    const form = formOf(schema);
    return form.httpOnly
      ? []
      : { name, sentAs: form.field ?? (isJson(form) ? `${name}Json` : name), schema, form };
  });

export const snakeCase = (name: string): string =>
  name.replaceAll(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);

/** The request message has the parameters, the headers and the fields of the body. */
export function requestOf({ params, query, headers, body, bodyField }: Operation): z.ZodObject {
  const named = Object.entries(headers?.shape ?? {}).map(([name, schema]) => [fieldOfHeader(name), schema]);
  const inBody = bodyField === undefined ? body?.shape : { [bodyField]: body };
  return z.object({ ...params?.shape, ...inBody, ...query?.shape, ...Object.fromEntries(named) });
}

/** If there are several answers, the response message has the fields of all of them. */
export function responseOf({ result, answers }: Operation): z.ZodType {
  const schemas = [...new Set(Object.values(answers).flatMap(({ schema }) => schema ?? []))];
  return result ?? (schemas.length > 1 ? z.union(schemas) : (schemas[0] ?? z.object({})));
}

type Fields = Readonly<Record<string, unknown>>;

/** Converts a request message to the form of JSON. The result is not checked yet. */
export function readRequest(operation: Operation, message: Fields, type: Type): Fields {
  const fields = readMessage(message, requestOf(operation), type);
  if (operation.bodyField === undefined) return fields;
  const { [operation.bodyField]: body, ...others } = fields;
  return { ...others, ...(body as Fields) };
}

function readMessage(message: Fields, core: z.ZodType, type: Type): Fields {
  // Several methods may share one message, so it may have fields that this schema lacks. Keep those fields in the
  // result, so that validation refuses them.
  const sentFields = new Map(
    Object.entries(message).filter(([name, sent]) => isGiven(sent, type.fields[name]!)),
  );
  const read = messageFields(core).map(({ name, sentAs, form }) => {
    const field = type.fields[sentAs]!;
    const sent = sentFields.get(sentAs);
    sentFields.delete(sentAs);
    if (sent !== undefined) return [name, readValue(sent, form, field)] as const;
    if (form.isOptional) return [name, undefined] as const;
    if (form.isNullable) return [name, null] as const;
    return [name, field.partOf ? undefined : readValue(zeroOf(field), form, field)] as const;
  });
  return Object.fromEntries([...read, ...sentFields].filter(([, value]) => value !== undefined));
}

function isGiven(sent: unknown, field: FieldBase): boolean {
  if (field.repeated || field.map) return Object.keys(sent as object).length > 0;
  return field.partOf !== null || (field.long ? sent !== '0' : Boolean(sent) || Number.isNaN(sent));
}

const zeroOf = ({ repeated, map, resolvedType, long, typeDefault }: FieldBase): unknown =>
  repeated ? [] : map || resolvedType !== null ? {} : long ? '0' : typeDefault;

function readValue(sent: unknown, form: Form, field: FieldBase): unknown {
  const { core, as, own, read = (value) => value } = form;
  const inner = (element: unknown, schema: unknown) => readValue(element, formOf(schema as z.ZodType), field);
  const convert = (): unknown => {
    if (own !== undefined) return sent;
    if (as !== undefined) return inner(sent, as);
    if (isJson(form)) return readJson(snakeCase(field.name), sent as SentJson);
    if (core instanceof z.ZodArray) return (sent as unknown[]).map((element) => inner(element, core.element));
    if (core instanceof z.ZodRecord)
      return mapValues(sent as Fields, (element) => inner(element, core.valueType));
    if (shapeOf(core) !== null) return readMessage(sent as Fields, core, field.resolvedType as Type);
    return core instanceof z.ZodNumber ? Number(sent) : core instanceof z.ZodString ? String(sent) : sent;
  };
  return read(convert() as never);
}

/**
 * A JSON field of a request message, after parsing. The gateway replaces the field's text with this object before it
 * calls the method.
 */
export class ParsedJson {
  readonly #text: string;
  /** The parsed value, or the error if the text is not valid. */
  readonly value: unknown;

  constructor(text: string, value: unknown) {
    this.#text = text;
    this.value = value;
  }

  toJSON(): string {
    return this.#text;
  }
}

export type SentJson = ParsedJson | '';

export function readJson(field: string, sent: SentJson | undefined): unknown {
  if (sent === undefined || sent === '') return undefined;
  const { value } = sent;
  if (!isPgquorumError(value)) return value;
  // The JSON parser did not know the name of the field, so add the name to its error now.
  throw new PgquorumError(value.code, value.detail.replace(/^\w+:?/, `${field}:`), { cause: value.cause });
}

/** Converts a value from its JSON form to its form in a message. */
export function writeValue(value: unknown, schema: z.ZodType): unknown {
  const form = formOf(schema);
  const { core, as, own, write = (same) => same } = form;
  if (isJson(form)) return JSON.stringify(value);
  if (value === undefined || value === null) return undefined;
  const sent = write(value as never);
  if (own !== undefined) return sent;
  if (as !== undefined) return writeValue(sent, as);
  if (core instanceof z.ZodArray)
    return (sent as unknown[]).map((element) => writeValue(element, core.element as z.ZodType));
  if (core instanceof z.ZodRecord)
    return mapValues(sent as Fields, (element) => writeValue(element, core.valueType as z.ZodType));
  if (shapeOf(core) === null) return sent;
  return Object.fromEntries(
    messageFields(core).map(({ name, sentAs, schema }) => [
      sentAs,
      writeValue((sent as Fields)[name], schema),
    ]),
  );
}

/**
 * As `writeValue`. A page may have many large rows, so its items are converted in time slices, to avoid blocking the
 * event loop.
 */
export async function writeResponse(result: object, schema: z.ZodType): Promise<object> {
  const { items } = result as Fields;
  const list = shapeOf(formOf(schema).core)?.['items'];
  if (!Array.isArray(items) || !(list instanceof z.ZodArray)) return writeValue(result, schema) as object;
  return {
    ...(writeValue({ ...result, items: [] }, schema) as object),
    items: await mapInSlices(items, (item) => writeValue(item, list.element as z.ZodType)),
  };
}

const mapValues = (fields: Fields, convert: (value: unknown) => unknown): Fields =>
  Object.fromEntries(Object.entries(fields).map(([name, value]) => [name, convert(value)]));

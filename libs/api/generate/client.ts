/**
 * Makes the generated files of the TypeScript client: types.ts has all schemas that have a name, and calls.ts has the
 * routes and the methods. Prettier lays them out. Pure.
 */
import type { z } from 'zod';
import type { Operation } from '../operation.ts';
import { Components, namedSchemas } from './openapi.ts';

/** The subset of JSON Schema that the API declarations use. */
export interface Schema {
  readonly $ref?: string;
  readonly description?: string;
  readonly anyOf?: readonly Schema[];
  readonly enum?: readonly unknown[];
  readonly const?: unknown;
  readonly type?: string | readonly string[];
  readonly items?: Schema;
  readonly properties?: Readonly<Record<string, Schema>>;
  readonly required?: readonly string[];
  readonly additionalProperties?: Schema | false;
}

/** Maps schema names in the OpenAPI document to hand-written types of the client, which are more than plain JSON. */
const ownTypes: Readonly<Record<string, string>> = {
  Embedding: 'Embedding',
  EmbeddingInput: 'EmbeddingInput',
  ExportedEmbedding: 'Embedding',
  ItemProblem: 'Problem',
  Problem: 'Problem',
};

/**
 * By request type: the fields of which a request must have exactly one. The OpenAPI document states this rule only in
 * prose, because not all code generators accept it in formal notation.
 */
const alternatives: Readonly<Record<string, Alternatives>> = {
  SearchRequest: { fields: ['embedding', 'id'], orOnly: 'text' },
  TextSearchRequest: { fields: ['field', 'column', 'fields'] },
};

interface Alternatives {
  readonly fields: readonly string[];
  /** A request with this field needs none of `fields`. */
  readonly orOnly?: string;
}

export function clientTypes(operations: readonly Operation[]): string {
  const schemas = Object.entries(namedSchemas(operations) as Record<string, Schema>);
  return `/**
 * Types of requests and answers. Answers may have more fields than listed here, and callers without \`topology:read\`
 * get no fields that name nodes. 64-bit integers are texts. \`npm run generate\` makes this file from libs/api,
 * and from the contracts of the features.
 */
import type { Embedding, EmbeddingInput } from './embedding.ts';
import type { Problem } from './error.ts';

${schemas
  .filter(([name]) => ownTypes[name] === undefined)
  .map(([name, schema]) => `${commentOf(schema)}export ${declarationOf(name, schema)}\n`)
  .join('\n')}`;
}

export function clientCalls(operations: readonly Operation[]): string {
  const generated = operations.flatMap((operation) => {
    const { client } = operation;
    const name =
      typeof client === 'string' ? client : client !== null && 'itemsOf' in client ? client.itemsOf : null;
    const [group, method] = name?.split('.') ?? [];
    return group === undefined ? [] : { group, text: methodOf(method!, operation) };
  });
  const groups = [...Map.groupBy(generated, ({ group }) => group)].map(([group, methods]) => {
    const type = `${group[0]!.toUpperCase()}${group.slice(1)}Calls`;
    return {
      group,
      type,
      text: `export class ${type} extends Calls {${methods.map(({ text }) => text).join('\n')}}`,
    };
  });
  const routes = operations.map(
    ({ id, method, path, repeatable = method === 'get' }) =>
      `${id}: { method: '${method.toUpperCase()}', path: '${path}', repeatable: ${repeatable} },`,
  );
  return `/** The routes, and the methods that follow from them. \`npm run generate\` makes this file from libs/api. */
import { Calls, requestTo, type CallOptions, type Transport } from './transport.ts';
import type * as Api from './types.ts';

export const routes = {\n${routes.join('\n')}} as const;

${groups.map(({ text }) => text).join('\n\n')}

export class Groups {
${groups.map(({ group, type }) => `readonly ${group}: ${type};`).join('\n')}

constructor(transport: Transport) {
${groups.map(({ group, type }) => `this.${group} = new ${type}(transport);`).join('\n')}
}}`;
}

/**
 * Generates a client method. Its arguments are, in this order: the path parameters, the body, the query and the call
 * options.
 */
function methodOf(
  name: string,
  { id, summary, client, params, query, body, bodyOptional, answers }: Operation,
): string {
  const isWhole = typeof client !== 'string';
  const path = Object.keys(params?.shape ?? {});
  const parts = Object.entries({ body, query: isWhole ? undefined : query }).flatMap(([part, schema]) => {
    if (schema === undefined || Object.keys(schema.shape).length === 0) return [];
    const isOptional = part === 'body' ? bodyOptional === true : schema.safeParse({}).success;
    return { part, text: `${part}: ${apiType(schema)}${isOptional ? ' = {}' : ''}` };
  });
  const taken = [
    ...path.map((parameter) => `${parameter}: string`),
    ...parts.map(({ text }) => text),
    'options?: CallOptions',
  ];
  const sent = [`routes.${id}`, `{${path.join()}}`, `{${parts.map(({ part }) => part).join()}}`];
  const request = `requestTo(${sent.join().replace(/(,\{\})+$/, '')})`;
  const types = Object.values(answers).map(({ schema }) => (schema === undefined ? 'void' : apiType(schema)));
  const answer = [...new Set(types)].join(' | ');
  const method = isWhole
    ? `async ${name}(${taken.join()}): Promise<${answer}['items']> {
        return (await this.transport.json<${answer}>(${request}, options)).items; }`
    : `${name}(${taken.join()}): Promise<${answer}> { return this.transport.json(${request}, options); }`;
  return `${commentOf({ description: summary })}${method}`;
}

/** The TypeScript type of a schema, for use outside types.ts: named types get the prefix `Api.`. */
function apiType(schema: z.ZodType): string {
  const text = JSON.stringify(new Components().schemaOf(schema)).replaceAll('/schemas/', '/schemas/Api.');
  return typeOf(JSON.parse(text) as Schema);
}

function declarationOf(name: string, schema: Schema): string {
  const choice = alternatives[name];
  if (choice !== undefined) return `type ${name} = ${oneOf(choice, schema)}`;
  // Adds a line break after the opening brace. Prettier then puts each field on a line of its own.
  if (schema.properties !== undefined) return `interface ${name} ${objectType(schema).replace('{', '{\n')}`;
  return `type ${name} = ${typeOf(schema)}`;
}

/** The type of an object that has exactly one of `fields`, and its other properties as usual. */
function oneOf({ fields, orOnly }: Alternatives, { properties = {}, ...schema }: Schema): string {
  const others = Object.entries(properties).filter(([name]) => !fields.includes(name));
  const none = Object.fromEntries(fields.map((name) => [name, { type: 'never' }]));
  const either = (orOnly === undefined ? fields : [...fields, orOnly]).map((field) =>
    objectType({ properties: { ...none, [field]: properties[field]! }, required: [field] }),
  );
  return `${objectType({ ...schema, properties: Object.fromEntries(others) })} & (${either.join(' | ')})`;
}

function typeOf(schema: Schema): string {
  const { $ref, anyOf, enum: values, const: value, type = 'unknown' } = schema;
  if ($ref !== undefined) {
    const name = $ref.split('/').at(-1)!;
    return ownTypes[name] ?? name;
  }
  if (anyOf !== undefined) return anyOf.map(typeOf).join(' | ');
  if (values !== undefined) return values.map((member) => JSON.stringify(member)).join(' | ');
  if (value !== undefined) return JSON.stringify(value);
  if (typeof type !== 'string')
    return type.map((typeName) => typeOf({ ...schema, type: typeName })).join(' | ');
  if (type === 'array') return `readonly (${typeOf(schema.items ?? {})})[]`;
  if (type === 'object') return objectType(schema);
  return type === 'integer' ? 'number' : type;
}

function objectType({ properties, required = [], additionalProperties: others }: Schema): string {
  const other = others === undefined || others === false ? undefined : typeOf(others);
  if (properties === undefined) return `Readonly<Record<string, ${other ?? 'unknown'}>>`;
  const fields = Object.entries(properties).map(
    ([name, schema]) =>
      `${commentOf(schema)}readonly ${name}${required.includes(name) ? '' : '?'}: ${typeOf(schema)};`,
  );
  if (other !== undefined) fields.push(`readonly [field: string]: ${other};`);
  return `{ ${fields.join(' ')} }`;
}

/** The doc comment for a schema. It is wrapped here, because Prettier does not wrap comments. */
function commentOf({ description }: Schema): string {
  const lines = description?.match(/\S.{0,105}(?!\S)/g) ?? [];
  if (lines.length < 2) return lines.map((line) => `\n/** ${line} */\n`).join('');
  return `\n/**\n${lines.map((line) => ` * ${line}\n`).join('')} */\n`;
}

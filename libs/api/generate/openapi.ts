/** Makes the OpenAPI document from the declarations. */
import { z } from 'zod';
import type { Answer, Operation } from '../operation.ts';
import { nodeFields, problem } from '../schemas.ts';

type Json = Record<string, unknown>;

/** Collects the schemas that have a name. Each appears once, in the components of the document. */
export class Components {
  readonly schemas: Json = {};

  /** Uses the input form of the schema: `z.object` then allows more fields, and fields with a default are optional. */
  schemaOf(schema: z.ZodType): Json {
    const made = z.toJSONSchema(schema, { io: 'input', unrepresentable: 'any' });
    const text = JSON.stringify(made).replaceAll('"#/$defs/', '"#/components/schemas/');
    const { $schema: _, $defs, ...own } = JSON.parse(text) as Json;
    Object.assign(this.schemas, $defs);
    return own;
  }
}

/** All schemas of the API that have a name. */
export function namedSchemas(operations: readonly Operation[]): Json {
  const components = new Components();
  for (const { query, body, answers } of operations)
    for (const schema of [query, body, ...Object.values(answers).map((answer) => answer.schema)])
      if (schema !== undefined) components.schemaOf(schema);
  return components.schemas;
}

/** Makes the fields that name nodes optional, because callers without `topology:read` do not get them. */
const withoutNodes = (document: Json): Json =>
  JSON.parse(JSON.stringify(document), (key, value: unknown) =>
    key === 'required' && Array.isArray(value)
      ? value.filter((field: string) => !nodeFields.has(field))
      : value,
  ) as Json;

function parametersOf(route: Operation, components: Components): Json[] {
  const groups = [
    ['path', route.params],
    ['query', route.query],
    ['header', route.headers],
  ] as const;
  return groups.flatMap(([where, group]) =>
    Object.entries(group?.shape ?? {}).map(([name, type]) => {
      const { description, ...schema } = components.schemaOf(type as z.ZodType);
      const required = where === 'path' || !(type as z.ZodType).safeParse(undefined).success;
      return { name, in: where, required, ...(description === undefined ? {} : { description }), schema };
    }),
  );
}

const contentOf = ({ schema, type }: Answer, components: Components): Json =>
  schema === undefined
    ? {}
    : { content: { [type ?? 'application/json']: { schema: components.schemaOf(schema) } } };

function operationOf(route: Operation, components: Components): Json {
  const parameters = parametersOf(route, components);
  const responses: Json = Object.fromEntries(
    Object.entries(route.answers).map(([status, answer]: [string, Answer]) => [
      status,
      { description: answer.description, ...contentOf(answer, components) },
    ]),
  );
  return {
    operationId: route.id,
    tags: [route.tag],
    summary: route.summary,
    ...(parameters.length === 0 ? {} : { parameters }),
    ...(route.body === undefined
      ? {}
      : {
          requestBody: {
            required: route.bodyOptional !== true,
            content: { [route.bodyType ?? 'application/json']: { schema: components.schemaOf(route.body) } },
          },
        }),
    responses: { ...responses, default: { $ref: '#/components/responses/Problem' } },
  };
}

export function openApiDocument(routes: readonly Operation[]): Json {
  const components = new Components();
  const paths: Record<string, Json> = {};
  for (const route of routes)
    paths[route.path] = { ...paths[route.path], [route.method]: operationOf(route, components) };
  const problemContent = { 'application/problem+json': { schema: components.schemaOf(problem) } };
  return withoutNodes({
    openapi: '3.1.0',
    info: {
      title: 'pgquorum',
      version: '1',
      description:
        'Multi-master pgvector over stock PostgreSQL. Requests with unknown fields are refused. Answers may ' +
        'have more fields than described here. Callers without `topology:read` get no fields that name nodes. ' +
        'With the header `Pgquorum-Tenant`, a caller acts as that tenant.',
    },
    security: [{}, { bearer: [] }, { key: [] }],
    tags: [...new Set(routes.map(({ tag }) => tag))].map((name) => ({ name })),
    paths,
    components: {
      schemas: components.schemas,
      responses: {
        Problem: { description: 'The error, with a stable code.', content: problemContent },
      },
      securitySchemes: {
        bearer: { type: 'http', scheme: 'bearer' },
        key: { type: 'apiKey', in: 'header', name: 'x-api-key' },
      },
    },
  });
}

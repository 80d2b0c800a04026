/** Makes the MCP tools for AI agents from the declarations, and converts a tool call to an HTTP request. Pure. */
import { z } from 'zod';
import { checkFields, invalid, isObject } from '#core/platform/requests/fields.ts';
import type { Operation } from './operation.ts';

type Json = Readonly<Record<string, unknown>>;

export interface Tool {
  readonly operation: Operation;
  readonly name: string;
  readonly description: string;
  readonly isReadOnly: boolean;
  readonly inputSchema: { readonly type: 'object'; readonly properties: Record<string, never> };
}

export const makeTools = (operations: readonly Operation[]): Tool[] =>
  operations.flatMap((operation) => {
    const { tool, summary, method, needs, params, query, body } = operation;
    if (tool === undefined) return [];
    const input = z.strictObject({ ...query?.shape, ...body?.shape, ...params?.shape });
    return {
      operation,
      name: tool.name,
      description: [summary, tool.usage ?? []].flat().join(' '),
      isReadOnly:
        method === 'get' || (typeof needs !== 'string' && needs.every((right) => right.endsWith(':read'))),
      inputSchema: inlined(z.toJSONSchema(input, { io: 'input', unrepresentable: 'any' })),
    };
  });

/** Replaces each `$ref` with the schema that it names, because many agents do not follow references. */
function inlined({ $defs, $schema: _, ...schema }: Json): Tool['inputSchema'] {
  const resolve = (_name: string, value: unknown): unknown => {
    if (!isObject(value) || typeof value['$ref'] !== 'string') return value;
    const { $ref, ...beside } = value;
    const { id: _id, ...named } = ($defs as Record<string, Json>)[$ref.slice('#/$defs/'.length)]!;
    return resolve('', { ...named, ...beside });
  };
  return JSON.parse(JSON.stringify(schema, resolve)) as Tool['inputSchema'];
}

/** Sorts the arguments into path, query and body. The route checks their values. */
export function requestOf({ operation, inputSchema }: Tool, args: Json): { url: string; payload?: string } {
  const { path, params, body } = operation;
  checkFields(args, '', Object.keys(inputSchema.properties));
  const others = Object.entries(args).filter(([name]) => params?.shape[name] === undefined);
  const inBody = others.filter(([name]) => body?.shape[name] !== undefined);
  const inQuery = others
    .filter((argument) => !inBody.includes(argument))
    .map(([name, value]): [string, string] => [name, textOf(value)]);
  const filled = path.replaceAll(/\{(\w+)\}/g, (_, name: string) => segmentOf(name, args[name]));
  return {
    url: `${filled}?${new URLSearchParams(inQuery).toString()}`,
    ...(body === undefined ? {} : { payload: JSON.stringify(Object.fromEntries(inBody)) }),
  };
}

const textOf = (value: unknown): string => (typeof value === 'string' ? value : JSON.stringify(value));

function segmentOf(name: string, value: unknown): string {
  if (value == null) throw invalid(`${name}: is missing`);
  const text = textOf(value);
  // With an empty segment, `.` or `..`, the path could name another operation.
  if (/^\.{0,2}$/.test(text) || !text.isWellFormed()) throw invalid(`${name}: cannot be a part of a path`);
  return encodeURIComponent(text);
}

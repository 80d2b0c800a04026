/**
 * Makes the generated files of the Python package: the types, a class for each error code, and a plain method for each
 * operation that answers with JSON. It also makes the synchronous client, from the text of the asynchronous one. Pure.
 */
import type { z } from 'zod';
import { errorCodes } from '#core/platform/errors/codes.ts';
import { documentTimeoutMs, waitMs } from '../schemas.ts';
import type { Operation } from '../operation.ts';
import type { Schema } from './client.ts';
import { Components, namedSchemas } from './openapi.ts';
import { docstring, fitted, pascalCase, PythonTypes, snakeCase } from './python-types.ts';

interface Special {
  /** The method is private. A hand-written method calls it. */
  readonly isPrivate?: true;
  /** This optional field may be given by position, like the required ones. */
  readonly positional?: string;
  /** The method returns only this field of the answer. */
  readonly returns?: string;
  /** How long the gateway may work on the request, if the request specifies no timeout. */
  readonly waitsMs?: number;
}

/** Operations whose Python method needs adjustments that do not follow from their declaration. */
const specials: Readonly<Record<string, Special>> = {
  acquireLease: { isPrivate: true },
  countFacets: { returns: 'facets' },
  countVectors: { returns: 'count' },
  deleteVectors: { isPrivate: true },
  deleteDocument: { waitsMs: documentTimeoutMs },
  detachTable: { waitsMs: 90_000 },
  getVectors: { returns: 'items' },
  listDecisions: { returns: 'items' },
  putCollection: { positional: 'dimension' },
  putDocument: { isPrivate: true, waitsMs: documentTimeoutMs },
  runTransaction: { isPrivate: true },
  search: { positional: 'embedding' },
  searchBatch: { returns: 'results' },
  transferWriters: { returns: 'items' },
};

const ownHeaders: Readonly<Record<string, Partial<Argument>>> = {
  Lease: { type: 'Fence', text: 'The write fails with `fenced` unless this lease is still held.' },
  'Idempotency-Retry': {
    name: 'is_retry',
    type: 'bool',
    text: 'Whether your own key may have been sent before.',
  },
};

const notice = '# `npm run generate` makes this file from';

/** `written` holds the hand-written files of the folder `_async`. All paths are relative to the package's folder. */
export function pythonFiles(
  written: ReadonlyMap<string, string>,
  operations: readonly Operation[],
): Map<string, string> {
  const types = new PythonTypes(namedSchemas(operations) as Record<string, Schema>);
  const calls = callsModule(types, operations);
  const sources = new Map([...written, ['_async/calls.py', calls]]);
  return new Map([
    ['types.py', typesModule(types)],
    ['errors.py', errorsModule()],
    ['_async/calls.py', calls],
    ...[...sources].map(
      ([path, text]) => [path.replace('_async', '_sync'), synchronous(path, text)] as const,
    ),
  ]);
}

/**
 * The replacements that turn the asynchronous code into synchronous code. For code that cannot be converted this way,
 * `_runtime.py` has both versions.
 */
const rewrites: readonly (readonly [RegExp, string])[] = [
  [/^.*# async only\n|^# `npm run generate`.*\n/gm, ''],
  [/\bAsyncGenerator\[(.+), None\]/g, 'Generator[$1, None, None]'],
  [/\bAwaitable\[(\w+)\]/g, '$1'],
  [/\b(async |await |async_|Async(?=[A-Z])|async(?=contextmanager))/g, ''],
  [/\ba(close|closing|read|iter_bytes)\b/g, '$1'],
  [/\b__a(enter|exit)__/g, '__$1__'],
];

const synchronous = (path: string, text: string): string =>
  rewrites.reduce((now, [from, to]) => now.replaceAll(from, to), text).replace(/^/, `${notice} ${path}.\n`);

const typesModule = ({ declarations }: PythonTypes): string => `${notice} libs/api.
"""Types of requests and answers. They are dictionaries, with the names that the fields have in JSON.

Answers may have more fields than listed here, and callers without \`topology:read\` get no fields that name nodes.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NotRequired, TypeAlias, TypedDict, final
from uuid import UUID

from ._embeddings import Embedding as Embedding
from ._embeddings import EmbeddingInput as EmbeddingInput

Id: TypeAlias = str | int | UUID
"""The id of a row. An integer or a UUID counts as its text. Answers always have the text."""


${declarations.join('\n\n\n')}
`;

function errorsModule(): string {
  const classes = Object.entries(errorCodes).map(([code, { title, hint }]) => {
    const lines = [`class ${pascalCase(code)}(PgquorumError):`, ...docstring(`${title}. ${hint}`, 4)];
    return `${lines.join('\n')}\n\n    code = "${code}"\n`;
  });
  const own = ['ConnectionFailed', 'DeadlineExceeded', 'ItemsFailed', 'PgquorumError', 'UnexpectedAnswer'];
  return `${notice} the registry of error codes.
"""A class for each error code. All are subclasses of \`PgquorumError\`."""

${own.map((name) => `from ._error import ${name} as ${name}\n`).join('')}

${classes.join('\n\n')}`;
}

function callsModule(types: PythonTypes, operations: readonly Operation[]): string {
  const methods = operations.flatMap((operation) => {
    const { client, answers } = operation;
    const [group, name] = (
      typeof client === 'string' ? client : (Object.values(client ?? {})[0] ?? '')
    ).split('.');
    const isJson = Object.values(answers).every(({ type }) => type === undefined);
    return name === undefined || !isJson ? [] : { group: group!, text: methodsOf(name, operation, types) };
  });
  const groups = [...Map.groupBy(methods, ({ group }) => group)].map(([group, all]) => ({
    field: snakeCase(group),
    type: `Async${pascalCase(group)}Calls`,
    text: all.map(({ text }) => text).join('\n\n'),
  }));
  return `${notice} libs/api.
"""A plain method for each operation."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Literal, cast

from .. import types as api
from .._request import UNSET, Fence, Request, Unset
from .transport import AsyncCalls, AsyncTransport


${groups.map(({ type, text }) => `class ${type}(AsyncCalls):\n${text}\n`).join('\n\n')}

class AsyncGroups:
    def __init__(self, transport: AsyncTransport) -> None:
${groups.map(({ field, type }) => `        self.${field} = ${type}(transport)\n`).join('')}`;
}

interface Argument {
  readonly part: 'params' | 'query' | 'body' | 'headers';
  /** The name in the request. */
  readonly field: string;
  readonly name: string;
  readonly type: string;
  readonly text: string | undefined;
  readonly isRequired: boolean;
  readonly isNullable: boolean;
}

const jsonSchema = (schema: z.ZodType): Schema => new Components().schemaOf(schema);
const isWhole = ({ client }: Operation): boolean => typeof client === 'object' && 'itemsOf' in client!;

function argumentsOf(operation: Operation, types: PythonTypes): Argument[] {
  const all = (['params', 'query', 'body', 'headers'] as const).flatMap((part) => {
    const partSchema = operation[part];
    if (partSchema === undefined) return [];
    const { properties = {}, required = [] } = types.resolved(jsonSchema(partSchema));
    return Object.entries(properties).map(([field, schema]) => ({
      part,
      field,
      name: snakeCase(field),
      type:
        field === 'id' && operation.http.includes('/vectors/{id}')
          ? 'api.Id'
          : types.typeOf(schema, pascalCase(operation.id) + pascalCase(field), 'api.'),
      text: part === 'params' ? undefined : schema.description,
      isRequired: part === 'params' || required.includes(field),
      isNullable: types.isNullable(schema),
      ...(part === 'headers' ? ownHeaders[field] : {}),
    }));
  });
  const isPaging = ({ field }: Argument): boolean => isWhole(operation) && /^(limit|cursor)$/.test(field);
  // A field that the query and the body both take is sent in the query.
  return all.filter(
    (argument, at) => !isPaging(argument) && all.findIndex(({ name }) => name === argument.name) === at,
  );
}

/**
 * The signature of a method. An optional argument defaults to None, which leaves the field out. If null is a valid
 * value of the field, the default is `UNSET` instead.
 */
function signature(
  name: string,
  args: readonly Argument[],
  { positional }: Special,
  result: string,
): string[] {
  const line = ({ name: own, type, isRequired, isNullable }: Argument): string => {
    const [absent, value] = isNullable ? ['Unset', 'UNSET'] : ['None', 'None'];
    return fitted(
      8,
      isRequired ? [`${own}: `, type, ','] : [`${own}: `, `${type} | ${absent}`, ` = ${value},`],
    );
  };
  const early = args.filter(({ isRequired, field }) => isRequired || field === positional);
  const late = args.filter((argument) => !early.includes(argument));
  const lines = [
    '        self,',
    ...early.map(line),
    ...(late.length === 0 ? [] : ['        *,']),
    ...late.map(line),
  ];
  const short = `    async def ${name}(${lines
    .map((parameter) => parameter.trim())
    .join(' ')
    .slice(0, -1)}) -> ${result}:`;
  return short.length <= 120
    ? [short]
    : [`    async def ${name}(`, ...lines, fitted(4, [') -> ', result, ':'])];
}

function requestOf(
  operation: Operation,
  args: readonly Argument[],
  types: PythonTypes,
  answer: Schema,
): string[] {
  const { id, method, path, body, repeatable = method === 'get', stream, inTransaction } = operation;
  const parts = (['params', 'query', 'headers', 'body'] as const).flatMap((part) => {
    const entries = args
      .filter((argument) => argument.part === part)
      .map(({ field, name }) => `"${field}": ${name}`);
    if (entries.length === 0) return [];
    const line = `${part}={${entries.join(', ')}},`;
    return line.length <= 108 ? [line] : [`${part}={`, ...entries.map((entry) => `    ${entry},`), '},'];
  });
  const lists = {
    nullable: args.filter(({ isNullable }) => isNullable).map(({ field }) => field),
    sends: body === undefined ? [] : types.embeddingsIn(jsonSchema(body)),
    receives: types.embeddingsIn(answer),
  };
  const waits = specials[id]?.waitsMs ?? (stream ? waitMs.default : undefined);
  const lines = [
    `"${method.toUpperCase()}",`,
    `"${path}",`,
    ...parts,
    ...Object.entries(lists).flatMap(([name, all]) =>
      all.length === 0 ? [] : `${name}=[${all.map((element) => `"${element}"`).join(', ')}],`,
    ),
    ...(repeatable ? ['repeat="always",'] : inTransaction === 'continues' ? ['repeat="never",'] : []),
    ...(waits === undefined ? [] : [`waits_ms=${waits},`]),
    ...(/\/(WriteAnswer)"/.test(JSON.stringify(answer)) ? ['has_items=True,'] : []),
  ];
  return ['        request = Request(', ...lines.map((line) => `            ${line}`), '        )'];
}

/** Generates the method of an operation. For a paged `list`, also generates the method `all`, which reads all pages. */
function methodsOf(name: string, operation: Operation, types: PythonTypes): string {
  const special = specials[operation.id] ?? {};
  const args = argumentsOf(operation, types);
  const answers = Object.values(operation.answers).map(({ schema }) =>
    schema ? jsonSchema(schema) : { type: 'null' },
  );
  const field = isWhole(operation) ? 'items' : special.returns;
  const fields = types.resolved(answers[0]!).properties ?? {};
  const typeOf = (schema: Schema): string =>
    types.typeOf(schema, `${pascalCase(operation.id)}Answer`, 'api.');
  const result = typeOf(field === undefined ? { anyOf: answers } : fields[field]!);
  const described = args.flatMap((argument) =>
    argument.text === undefined ? [] : `${argument.name}: ${argument.text}`,
  );
  const call = 'await self._transport.json(request)';
  const value = field === undefined ? call : `(${call})["${field}"]`;
  const method = [
    ...signature((special.isPrivate ? '_' : '') + snakeCase(name), args, special, result),
    ...docstring(operation.summary, 8, described),
    ...requestOf(operation, args, types, { anyOf: answers }),
    result === 'None' ? `        ${call}` : fitted(8, ['return cast', `(${result}, ${value})`]),
  ];
  const hasPages = name === 'list' && args.some((argument) => argument.field === 'cursor');
  return [...method, ...(hasPages ? allOf(args, typeOf(fields['items']!.items!)) : [])].join('\n');
}

function allOf(args: readonly Argument[], item: string): string[] {
  const others = args.filter(({ field }) => field !== 'cursor');
  return [
    '',
    ...signature('all', others, {}, `AsyncIterator[${item}]`),
    '        """The items of all pages of `list`. `limit` is the size of a page."""',
    '        cursor: str | None = None',
    '        while True:',
    '            page = await self.list(',
    ...args.map(({ name }) => `                ${name}=${name},`),
    '            )',
    '            for item in page["items"]:',
    '                yield item',
    '            cursor = page.get("nextCursor")',
    '            if cursor is None:',
    '                return',
  ];
}

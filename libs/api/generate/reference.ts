/** Makes docs/reference/operations.md from the declarations. Pure. */
import { type z } from 'zod';
import type { Operation } from '../operation.ts';

/** The sections about rows come first, whether the core or a feature has them. */
const firstTags = ['collections', 'aliases', 'vectors', 'documents', 'search', 'transactions'];
const rankOf = ({ tag }: Operation): number =>
  firstTags.includes(tag) ? firstTags.indexOf(tag) : firstTags.length;

export function operationsDocument(operations: readonly Operation[]): string {
  const sections = [
    ...Map.groupBy(
      operations.toSorted((a, b) => rankOf(a) - rankOf(b)),
      ({ tag }) => tag,
    ),
  ].map(([tag, all]) => `## ${tag[0]!.toUpperCase()}${tag.slice(1)}\n\n${all.map(sectionOf).join('\n')}`);
  return `# Operations

\`npm run generate\` makes this page from libs/api. [HTTP and gRPC](api.md) says what all operations have in common.
\`GET /openapi.json\` has all fields of requests and answers.

${sections.join('\n')}`;
}

const code = (text: string): string => `\`${text}\``;

const wrapped = (text: string, indent = ''): string =>
  `${text.match(/\S.{0,116}(?!\S)/g)!.join(`\n${indent}`)}\n`;

function sectionOf(operation: Operation): string {
  const { id, summary, guide, http, rpc, client, headers, query, body, answers, audit } = operation;
  const fieldsOf = (schema: z.ZodObject | undefined): string =>
    Object.keys(schema?.shape ?? {})
      .map(code)
      .join(', ');
  const method = typeof client === 'string' ? client : Object.values(client ?? {})[0];
  const facts = {
    HTTP: `${code(http)}, answers ${Object.keys(answers).join(' or ')}`,
    gRPC: rpc && code(rpc),
    Client: method && code(`${method}()`),
    Needs: needsOf(operation),
    Tenants: operation.tenants && '[may call it](../guides/collections.md#tenants)',
    Headers: fieldsOf(headers),
    Query: fieldsOf(query),
    Body: fieldsOf(body),
    'Audit log': audit && code(audit.action),
    More: guide && `[${guide.split('#')[0]}](../${guide})`,
  };
  const lines = Object.entries(facts).flatMap(([name, text]) =>
    text ? wrapped(`- ${name}: ${text}`, '  ') : [],
  );
  return `### ${id}\n\n${wrapped(summary)}\n${lines.join('')}`;
}

function needsOf({ needs, on, anywhere, topology }: Operation): string {
  if (typeof needs === 'string') return needs;
  const where = anywhere ? ' on any collection' : on === undefined ? '' : ' on the collection';
  return `${needs.map(code).join(' or ')}${where}${topology ? ', and `topology:read`' : ''}`;
}

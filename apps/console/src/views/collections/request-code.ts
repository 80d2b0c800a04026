/** Generates the curl, TypeScript and Python code that sends a given search. Pure. */
import type { SearchRequest } from '../../../../../libs/client/index.ts';

export interface Sent {
  readonly url: string;
  readonly collection: string;
  readonly request: SearchRequest;
  /** If true, the generated code reads the API key from a variable. It never contains the key itself. */
  readonly needsKey: boolean;
}

const inShell = (text: string): string => `'${text.replaceAll("'", `'\\''`)}'`;
const words: Readonly<Record<string, string>> = { true: 'True', false: 'False', null: 'None' };
const inPython = (value: unknown): string =>
  JSON.stringify(value).replaceAll(
    /"(?:[^"\\]|\\.)*"|true|false|null/g,
    (literal) => words[literal] ?? literal,
  );

export function requestCode({ url, collection, request, needsKey }: Sent) {
  const fields = Object.entries(request).filter(([, value]) => value !== undefined);
  const curl = [
    `curl ${inShell(`${url}/v1/collections/${collection}/search`)}`,
    ...(needsKey ? ['-H "authorization: Bearer $PGQUORUM_API_KEY"'] : []),
    "-H 'content-type: application/json'",
    `-d ${inShell(JSON.stringify(request))}`,
  ];
  const typeScript = [
    "import { PgquorumClient } from '@pgquorum/client';",
    '',
    `const client = new PgquorumClient({ url: '${url}'${needsKey ? ', apiKey' : ''} });`,
    `const { matches } = await client.vectors.search('${collection}', {`,
    ...fields.map(([name, value]) => `  ${name}: ${JSON.stringify(value)},`),
    '});',
  ];
  const python = [
    'import pgquorum',
    '',
    `client = pgquorum.Client("${url}")${needsKey ? '  # reads PGQUORUM_API_KEY' : ''}`,
    'matches = client.vectors.search(',
    `    "${collection}",`,
    ...fields.map(([name, value]) => `    ${name}=${inPython(value)},`),
    ')["matches"]',
  ];
  return { curl: curl.join(' \\\n  '), TypeScript: typeScript.join('\n'), Python: python.join('\n') };
}

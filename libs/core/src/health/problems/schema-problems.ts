/** Finds what differs between the schemas of the nodes. Pure. */
import type { Finding } from './problem.ts';

export interface NodeSchema {
  /** The last schema change that the node has run. */
  readonly number: number;
  readonly major: number;
  /** For example "index public.item_price" -> a hash of its definition. */
  readonly objects: Readonly<Record<string, string>>;
}

export type NamedSchema = NodeSchema & { readonly name: string };

const namedMax = 10;

/** The advice for the kinds of objects that a statement can change without firing an event trigger. */
const withoutEvents = {
  setting: 'for a setting, run the same alter database … set or alter role … set on every node',
  clustering:
    'after cluster … using, run alter table … set without cluster, cluster on …, which is replicated',
};

/** Compares each node with the first node that has run the same schema changes, so a lagging node is not reported. */
export function schemaFindings(schemas: readonly NamedSchema[]): Finding[] {
  return schemas.flatMap((other): Finding[] => {
    const first = schemas.find(({ number }) => number === other.number)!;
    const found = differences(first, other);
    if (found.length === 0) return [];
    const rest = found.length > namedMax ? [`and ${found.length - namedMax} more`] : [];
    const list = [...found.slice(0, namedMax), ...rest].join(', ');
    const further = Object.entries(withoutEvents).flatMap(([kind, advice]) =>
      found.some((one) => new RegExp(`(^| lacks )${kind} `).test(one)) ? `; ${advice}` : [],
    );
    return [
      {
        code: 'schemas_differ',
        node: other.name,
        what: `the schemas of nodes ${first.name} and ${other.name} differ: ${list}`,
        cause: 'other',
        why: `a statement has run on only one of the nodes ${first.name} and ${other.name}`,
        next:
          'compare pg_dump --schema-only of both, and change the node that is wrong; if schema changes are ' +
          `replicated, do that as pgquorum's role with PGAPPNAME='pgquorum by hand'${further.join('')}`,
      },
    ];
  });
}

function differences(schema: NamedSchema, other: NamedSchema): string[] {
  const lacking = (name: string): NamedSchema | undefined =>
    [schema, other].find(({ objects }) => objects[name] === undefined);
  // Major versions of Postgres print the same query in different ways.
  const isComparable = (name: string): boolean => schema.major === other.major || !name.startsWith('view ');
  // Columns are sorted last, so that a missing table is among the few differences that the message names.
  const names = Object.keys({ ...schema.objects, ...other.objects }).toSorted(
    (a, b) => Number(a.startsWith('column ')) - Number(b.startsWith('column ')),
  );
  return names.flatMap((name) => {
    const node = lacking(name);
    if (node !== undefined) return `${node.name} lacks ${name}`;
    return schema.objects[name] !== other.objects[name] && isComparable(name) ? `${name} differs` : [];
  });
}

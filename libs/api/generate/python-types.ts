/** Writes JSON Schema as Python types. Objects become TypedDicts with the names that the fields have in JSON. Pure. */
import type { Schema } from './client.ts';

const width = 120;
const keywords = new Set(
  (
    'False None True and as assert async await break class continue def del elif else except finally for from ' +
    'global if import in is lambda nonlocal not or pass raise return try while with yield'
  ).split(' '),
);

/** Maps schema names in the OpenAPI document to hand-written Python types, which are more than plain JSON. */
const ownTypes: Readonly<Record<string, string>> = {
  Embedding: 'Embedding',
  EmbeddingInput: 'EmbeddingInput',
  ExportedEmbedding: 'Embedding',
};

/** `timeoutMs` and `If-Match` become `timeout_ms` and `if_match`. `from` becomes `from_`. */
export function snakeCase(name: string): string {
  const snake = name.replaceAll(/([a-z\d])-?([A-Z])/g, '$1_$2').toLowerCase();
  return keywords.has(snake) ? `${snake}_` : snake;
}

export const pascalCase = (name: string): string =>
  name.replaceAll(/(?:^|[^A-Za-z\d]+)(.)/g, (_, letter: string) => letter.toUpperCase());

/** Breaks a text at its spaces. Lines after the first get `hanging` more spaces of indentation. */
export function wrapped(text: string, indent: number, hanging = 0): string {
  const words = new RegExp(`\\S.{0,${width - 5 - indent - hanging}}(?!\\S)|\\S+`, 'g');
  const lines = text.match(words) ?? [];
  return lines.map((line, at) => `${' '.repeat(indent + (at === 0 ? 0 : hanging))}${line}`).join('\n');
}

/** A line with an expression between `before` and `after`. If it is too long, the expression gets lines of its own. */
export function fitted(indent: number, [before, expression, after = '']: readonly string[]): string {
  const space = ' '.repeat(indent);
  const line = `${space}${before}${expression}${after}`;
  if (line.length <= width) return line;
  return `${space}${before}(\n${wrapped(expression!, indent + 4)}\n${space})${after}`;
}

/** `args` are the descriptions of arguments, each as `name: text`. */
export function docstring(text: string | undefined, indent: number, args: readonly string[] = []): string[] {
  if (text === undefined) return [];
  const space = ' '.repeat(indent);
  const escaped = (raw: string): string => raw.replaceAll('\\', '\\\\').replaceAll(/"(?="|$)/g, '\\"');
  const first = wrapped(`"""${escaped(text)}`, indent);
  if (args.length === 0) return [first.includes('\n') ? `${first}\n${space}"""` : `${first}"""`];
  return [
    first,
    '',
    `${space}Args:`,
    ...args.map((argument) => wrapped(escaped(argument), indent + 4, 4)),
    `${space}"""`,
  ];
}

const literal = (value: unknown): string =>
  typeof value === 'boolean' ? pascalCase(String(value)) : value === null ? 'None' : JSON.stringify(value);

const scalars: Readonly<Record<string, string>> = {
  string: 'str',
  integer: 'int',
  number: 'float',
  boolean: 'bool',
  null: 'None',
};

const nameOf = ($ref: string): string => $ref.split('/').at(-1)!;

/** Collects declarations. Each comes after the declarations that it uses. */
export class PythonTypes {
  readonly declarations: string[] = [];
  readonly #schemas: Readonly<Record<string, Schema>>;
  readonly #declared = new Set<string>();
  /** The names invented for objects that have no name in the OpenAPI document. The key is the schema as text. */
  readonly #invented = new Map<string, string>();

  constructor(schemas: Readonly<Record<string, Schema>>) {
    this.#schemas = schemas;
    for (const name of Object.keys(schemas)) this.typeOf({ $ref: name }, name);
  }

  resolved(schema: Schema): Schema {
    return schema.$ref === undefined ? schema : this.resolved(this.#schemas[nameOf(schema.$ref)]!);
  }

  isNullable(schema: Schema): boolean {
    const { anyOf = [], type } = this.resolved(schema);
    return [type].flat().includes('null') || anyOf.some((variant) => this.isNullable(variant));
  }

  /** The paths to the embeddings in a value, as field names joined by dots. Arrays add nothing to a path. */
  embeddingsIn(schema: Schema, path: readonly string[] = []): string[] {
    if (schema.$ref !== undefined && nameOf(schema.$ref) in ownTypes) return [path.join('.')];
    const { anyOf = [], items, properties = {} } = this.resolved(schema);
    const found = [
      ...[...anyOf, ...(items === undefined ? [] : [items])].flatMap((inner) =>
        this.embeddingsIn(inner, path),
      ),
      ...Object.entries(properties).flatMap(([name, property]) =>
        this.embeddingsIn(property, [...path, name]),
      ),
    ];
    return [...new Set(found)];
  }

  /**
   * Returns the Python type of a schema. An object without a name is declared under the name `wanted`. `module` is put
   * before the names of declared types.
   */
  typeOf(schema: Schema, wanted: string, module = ''): string {
    const { $ref, anyOf, enum: values, type, items = {}, properties, additionalProperties: others } = schema;
    const union = (parts: readonly Schema[]): string =>
      [...new Set(parts.map((part) => this.typeOf(part, wanted, module)))].join(' | ');
    if ($ref !== undefined) return module + (ownTypes[nameOf($ref)] ?? this.#named(nameOf($ref)));
    if (anyOf?.map((variant) => variant.type).join() === 'string,integer') return `${module}Id`;
    if (anyOf !== undefined) return union(anyOf);
    if (values !== undefined) return `Literal[${values.map(literal).join(', ')}]`;
    if (schema.const !== undefined) return `Literal[${literal(schema.const)}]`;
    if (type === undefined) return 'Any';
    if (typeof type !== 'string') return union(type.map((typeName) => ({ ...schema, type: typeName })));
    if (type === 'array') return `Sequence[${this.typeOf(items, `${wanted}Item`, module)}]`;
    if (type !== 'object') return scalars[type]!;
    if (properties !== undefined) return module + this.#anonymous(schema, wanted);
    return `Mapping[str, ${others ? this.typeOf(others, `${wanted}Value`, module) : 'Any'}]`;
  }

  #named(name: string): string {
    if (!this.#declared.has(name)) this.#declare(name, this.#schemas[name]!);
    return name;
  }

  #anonymous(schema: Schema, wanted: string): string {
    const text = JSON.stringify({ ...schema, description: undefined });
    let name = this.#invented.get(text);
    if (name !== undefined) return name;
    name = wanted;
    for (let count = 2; name in this.#schemas || this.#declared.has(name); count++)
      name = `${wanted}${count}`;
    this.#invented.set(text, name);
    this.#declare(name, { ...schema, description: undefined });
    return name;
  }

  #declare(name: string, schema: Schema): void {
    this.#declared.add(name);
    const lines =
      schema.properties === undefined
        ? [
            fitted(0, [`${name}: TypeAlias = `, this.typeOf(schema, name)]),
            ...docstring(schema.description, 0),
          ]
        : this.#typedDict(name, schema);
    this.declarations.push(lines.join('\n'));
  }

  #typedDict(name: string, { properties = {}, required = [], ...schema }: Schema): string[] {
    const fields = Object.entries(properties).map(([field, property]) => {
      const type = this.typeOf(property, name + pascalCase(field));
      return {
        field,
        type: required.includes(field) ? type : `NotRequired[${type}]`,
        text: property.description,
      };
    });
    if (fields.some(({ field }) => keywords.has(field) || /\W/.test(field))) {
      const entries = fields.map(({ field, type }) => fitted(8, [`"${field}": `, type, ',']));
      return [`${name} = TypedDict(`, `    "${name}",`, '    {', ...entries, '    },', ')'];
    }
    const body = [
      ...docstring(schema.description, 4).flatMap((text) => [text, '']),
      ...fields.flatMap(({ field, type, text }) => [fitted(4, [`${field}: `, type]), ...docstring(text, 4)]),
    ];
    // Type checkers narrow a union by `"field" in value` only if its members are final.
    const final = schema.additionalProperties ? [] : ['@final'];
    return [...final, `class ${name}(TypedDict):`, ...(fields.length === 0 ? ['    pass'] : body)];
  }
}

/**
 * Makes the .proto files from the declarations. wire.ts has the rules.
 *
 * The generator reads the existing files, and keeps what they define: the number of a field, its integer type, whether
 * it is `optional`, the name of a message and its file. So the declarations do not specify these details, and the order
 * of the declarations does not matter. A new field gets the next number, and the number of a removed field is reserved.
 * Below the line `ownLine`, a file has the messages that are written by hand. Pure.
 */
import protobuf, { type Field, type Root, type Service, type Type } from 'protobufjs';
import { z } from 'zod';
import { protoFileOf, protoPackage } from '../catalog.ts';
import type { Operation } from '../operation.ts';
import {
  formOf,
  isJson,
  messageFields,
  requestOf,
  responseOf,
  shapeOf,
  snakeCase,
  type Form,
} from '../wire.ts';

const header =
  '// `npm run generate` makes this file from libs/api. It keeps the numbers and types that it finds here.';
const ownLine = '// The messages below are written by hand.';

const serviceComments: Readonly<Record<string, string>> = {
  Vectors:
    'Writes and reads vectors. If the client cancels a call or its deadline passes, the gateway stops its work.',
  Transactions:
    'Transactions across collections and shards. The ErrorInfo of an error has its fields reason, operation, ' +
    'transaction and committed in the metadata.',
  Leases:
    'The gateway holds a lease for its client, as long as the client renews it. The ErrorInfo of lease_held and ' +
    'lease_lost has the present holder and its epoch in the metadata, if there is one.',
};

/** The protobuf types that can hold each kind of value. A new field gets the first type of its list. */
const carriers = {
  text: ['string', 'uint64', 'int64', 'uint32'],
  boolean: ['bool'],
  smallInteger: ['int32', 'uint32', 'int64', 'uint64'],
  integer: ['int64', 'uint64', 'int32', 'uint32'],
  number: ['double', 'uint64'],
} as const;

interface WrittenField {
  readonly number: number;
  readonly declaration: string;
  readonly comment: string;
  readonly oneof: string | undefined;
}

interface Message {
  readonly file: string;
  readonly before: Type | undefined;
  readonly fields: Map<string, WrittenField>;
}

/** `before` has the texts of all .proto files, by their paths. Returns the new texts of those that have a service. */
export function protoFiles(
  before: ReadonlyMap<string, string>,
  operations: readonly Operation[],
): Map<string, string> {
  const schema = new Schema(before);
  const served = operations.filter(({ rpc }) => rpc !== undefined);
  // Existing methods come first, so that new ones reuse the message names of their schemas.
  const isNew = (operation: Operation): number => Number(schema.methodBefore(operation) === undefined);
  const lines = new Map(
    served.toSorted((a, b) => isNew(a) - isNew(b)).map((operation) => [operation, schema.method(operation)]),
  );
  return new Map(
    [...Map.groupBy(served, ({ rpc }) => rpc!.split('/')[0]!)].map(([service, methods]) => {
      const file = protoFileOf(service);
      const own = before.get(file)?.split(ownLine)[1];
      const rpcs = methods.map((operation) => lines.get(operation)).join('');
      const parts = [
        `${header}\nsyntax = "proto3";`,
        `package ${protoPackage};`,
        schema
          .importsOf(file)
          .map((path) => `import "${path}";`)
          .join('\n'),
        `${commentOf(serviceComments[service], '')}service ${service} {\n${rpcs}}`,
        ...schema.messagesOf(file),
        own === undefined ? '' : `${ownLine}${own.trimEnd()}`,
      ];
      return [file, `${parts.filter((part) => part !== '').join('\n\n')}\n`];
    }),
  );
}

class Schema {
  readonly #before: Root = new protobuf.Root();
  /** Maps each message in the existing .proto files to its file. */
  readonly #files = new Map<string, string>();
  readonly #own = new Set<string>();
  readonly #imports = new Map<string, Set<string>>();
  readonly #messages = new Map<string, Message>();
  readonly #names = new Map<z.ZodType, string>();

  constructor(before: ReadonlyMap<string, string>) {
    for (const [file, text] of before) {
      this.#imports.set(file, new Set(protobuf.parse(text, this.#before, { keepCase: true }).imports));
      const ownFrom = text.startsWith(header) ? `${text}${ownLine}`.indexOf(ownLine) : 0;
      for (const { 1: name, index } of text.matchAll(/^message (\w+)/gm)) {
        this.#files.set(name!, file);
        if (index >= ownFrom) this.#own.add(name!);
      }
    }
  }

  methodBefore({ rpc }: Operation) {
    const [service, method] = rpc!.split('/') as [string, string];
    return (this.#before.lookup(`${protoPackage}.${service}`, protobuf.Service) as Service | null)?.methods[
      method
    ];
  }

  /** Returns the `rpc` line of an operation, and collects the messages that it uses. */
  method(operation: Operation): string {
    const { rpc, ownMessages, summary } = operation;
    const [service, method] = rpc!.split('/') as [string, string];
    const file = protoFileOf(service);
    const before = this.methodBefore(operation);
    const typeOf = (schema: z.ZodType, known: string | undefined, suffix: string): string =>
      this.#typeOf(formOf(schema), { file, known, place: `${method}${suffix}` });
    const request = ownMessages?.request ?? typeOf(requestOf(operation), before?.requestType, 'Request');
    const response = ownMessages?.response ?? typeOf(responseOf(operation), before?.responseType, 'Response');
    return `${commentOf(ownMessages?.comment ?? summary, '  ')}  rpc ${method}(${request}) returns (${response});\n`;
  }

  importsOf(file: string): string[] {
    return [...(this.#imports.get(file) ?? [])].toSorted();
  }

  /** Sorted by name, so that the order of the declarations does not affect the file. */
  messagesOf(file: string): string[] {
    return [...this.#messages.keys()]
      .toSorted()
      .filter((name) => this.#messages.get(name)!.file === file)
      .map((name) => messageText(name, this.#messages.get(name)!));
  }

  /**
   * `known` is the value's type in the existing .proto file. `place` is the name for a new message whose schema has no
   * id.
   */
  #typeOf(form: Form, where: { file: string; known: string | undefined; place: string }): string {
    const { core, as, own } = form;
    const { file, known, place } = where;
    if (own !== undefined) return this.#used(own, file);
    if (as !== undefined) return this.#typeOf(formOf(as), where);
    if (isJson(form)) return 'string';
    if (core instanceof z.ZodArray) return this.#typeOf(formOf(core.element as z.ZodType), where);
    if (core instanceof z.ZodRecord) return this.#typeOf(formOf(core.valueType as z.ZodType), where);
    if (shapeOf(core) === null) {
      const types: readonly string[] = carriers[kindOf(core, place)];
      if (known !== undefined && !types.includes(known)) throw new Error(`${place} must stay a ${known}`);
      return known ?? types[0]!;
    }
    const name = known ?? this.#names.get(core) ?? this.#unused(core.meta()?.id ?? place);
    this.#names.set(core, name);
    this.#addFields(name, core, file);
    return this.#used(name, file);
  }

  #unused(name: string): string {
    if (this.#own.has(name) || this.#messages.has(name))
      throw new Error(
        `there is already a message ${name}: give the schema another id, or the RPC another name`,
      );
    return name;
  }

  #used(name: string, by: string): string {
    const file = this.#messages.get(name)?.file ?? this.#files.get(name);
    if (file === undefined) throw new Error(`there is no message ${name}`);
    if (file !== by) this.#imports.set(by, (this.#imports.get(by) ?? new Set<string>()).add(file));
    return name;
  }

  /** Several schemas may share one message, which then has the fields of all these schemas. */
  #addFields(name: string, core: z.ZodType, usedIn: string): void {
    const before =
      (this.#before.lookup(`${protoPackage}.${name}`, protobuf.Type) as Type | null) ?? undefined;
    if (!this.#messages.has(name))
      this.#messages.set(name, { file: this.#files.get(name) ?? usedIn, before, fields: new Map() });
    const { file, fields } = this.#messages.get(name)!;
    for (const { sentAs, form } of messageFields(core)) {
      const field = snakeCase(sentAs);
      const known = before?.fields[field];
      const place = `${name}${sentAs[0]!.toUpperCase()}${sentAs.slice(1)}`;
      const type = this.#typeOf(form, { file, known: known?.type, place });
      const taken = [...numbersOf(before), ...[...fields.values()].map(({ number }) => number)];
      const sent = form.as === undefined ? form : formOf(form.as);
      const isOptional = known?.options?.['proto3_optional'] === true;
      fields.set(field, {
        number: known?.id ?? fields.get(field)?.number ?? Math.max(0, ...taken) + 1,
        declaration: `${labelled(type, sent, known === undefined ? needsPresence(form, type) : isOptional)} ${field}`,
        comment:
          fields.get(field)?.comment || fieldComment(sent, sent.description ?? form.description, known),
        oneof: isOptional ? undefined : known?.partOf?.name,
      });
    }
  }
}

function kindOf(core: z.ZodType, place: string): keyof typeof carriers {
  if (core instanceof z.ZodUnion) return kindOf(core.options[0] as z.ZodType, place);
  if (core instanceof z.ZodNumber) {
    if (core.format !== 'safeint') return 'number';
    return core.maxValue! < 2 ** 31 && core.minValue! >= -(2 ** 31) ? 'smallInteger' : 'integer';
  }
  const type = core instanceof z.ZodLiteral ? typeof core.value : core.def.type;
  if (type === 'boolean') return 'boolean';
  if (type === 'string' || type === 'enum') return 'text';
  throw new Error(`${place}: a message cannot carry ${type}; say with wire() how it travels`);
}

/** An optional scalar needs the label `optional` (explicit presence), so that zero differs from unset. */
const needsPresence = ({ isOptional, isNullable }: Form, type: string): boolean =>
  (isOptional || isNullable) && /^[a-z]/.test(type);

function labelled(type: string, form: Form, isOptional: boolean): string {
  if (form.own === undefined && form.core instanceof z.ZodArray) return `repeated ${type}`;
  if (form.core instanceof z.ZodRecord && !isJson(form)) return `map<string, ${type}>`;
  return isOptional ? `optional ${type}` : type;
}

function numbersOf(type: Type | undefined): number[] {
  const reserved = (type?.reserved ?? []).flatMap((range) => (typeof range === 'string' ? [] : range[0]!));
  return [...reserved, ...(type?.fieldsArray ?? []).map(({ id }) => id)];
}

function valuesOf(core: z.ZodType): unknown[] {
  if (core instanceof z.ZodUnion) return (core.options as z.ZodType[]).flatMap(valuesOf);
  if (core instanceof z.ZodRecord) return valuesOf(core.valueType as z.ZodType);
  if (core instanceof z.ZodEnum) return core.options;
  return core instanceof z.ZodLiteral && typeof core.value === 'string' ? [core.value] : [];
}

function fieldComment(form: Form, description: string | undefined, known: Field | undefined): string {
  const values = valuesOf(form.core);
  const nothing = known === undefined || known.partOf !== null ? 'absent' : 'empty';
  return [
    isJson(form) ? 'JSON.' : '',
    form.core.meta()?.['format'] === 'date-time' ? 'RFC 3339.' : '',
    description
      ?.replaceAll(/\bnull\b/g, nothing)
      .replaceAll(/\bNull\b/g, nothing === 'empty' ? 'Empty' : 'Absent'),
    values.length > 1 ? `One of ${values.join(', ')}.` : '',
  ]
    .filter((part) => part)
    .join(' ');
}

function messageText(name: string, { before, fields }: Message): string {
  const sorted = [...fields.values()].toSorted((a, b) => a.number - b.number);
  const unused = numbersOf(before).filter((number) => !sorted.some((field) => field.number === number));
  const linesOf = (group: readonly WrittenField[], indent: string): string =>
    group
      .map((field) => `${commentOf(field.comment, indent)}${indent}${field.declaration} = ${field.number};\n`)
      .join('');
  const groups = [...Map.groupBy(sorted, ({ oneof }) => oneof)].map(([oneof, group]) =>
    oneof === undefined ? linesOf(group, '  ') : `  oneof ${oneof} {\n${linesOf(group, '    ')}  }\n`,
  );
  const reserved = unused.length === 0 ? '' : `  reserved ${unused.toSorted((a, b) => a - b).join(', ')};\n`;
  const body = `${reserved}${groups.join('')}`;
  return `message ${name} {${body === '' ? '' : '\n'}${body}}`;
}

const commentOf = (text: string | undefined, indent: string): string =>
  (text?.match(/\S.{0,111}(?!\S)/g) ?? []).map((line) => `${indent}// ${line}\n`).join('');

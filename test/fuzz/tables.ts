/**
 * Random tables of an application. Pure.
 *
 * Tables that refer to each other form a family. Constraints across rows cannot be guaranteed if several nodes are
 * written at once (docs/guides/attaching.md). So a family with such constraints is written on one node only, and
 * replication must never set one of its rows aside. All other families are written on every node.
 */
import type { Choice } from '../harness/choice.ts';
import { chooseType, columnTypes, toastedTypes } from './column-types.ts';

export interface Column {
  readonly name: string;
  readonly type: string;
  /** SQL expressions. Null is included if the column allows it. */
  readonly values: readonly string[];
}

export interface Reference {
  readonly table: Table;
  readonly columns: readonly string[];
}

export interface Table {
  readonly name: string;
  /** The only node on which the table is written. Null means all nodes. */
  readonly writer: number | null;
  /** The only node that has the table before it is attached. Null means all nodes. */
  readonly home: number | null;
  readonly key: readonly { readonly name: string; readonly type: string }[];
  /** The values of all keys that are ever written, as SQL expressions. */
  readonly keys: readonly (readonly string[])[];
  /** Columns that statements write, without the key, `mark` and the columns of references. */
  readonly columns: readonly Column[];
  /** Those of `columns` whose values are nearly always stored out of line. */
  readonly toasted: readonly Column[];
  readonly references: readonly Reference[];
  /** Whether the table has a column `slot` with unique numbers, and when the constraint is checked. */
  readonly slot: 'at once' | 'later' | null;
  readonly ddl: readonly string[];
  readonly features: readonly string[];
  /** The request body for the attach. */
  readonly attach: Readonly<Record<string, unknown>>;
}

export interface TablesOptions {
  /**
   * Whether replication may set `session_replication_role`, so that triggers and foreign key actions do not run again.
   */
  readonly replicaRole: boolean;
  readonly families: number;
  readonly nodes: number;
  /** Types and features that no table has. */
  readonly without: ReadonlySet<string>;
}

const keysPerTable = 12;
const numbers = Array.from({ length: keysPerTable }, (_, at) => at + 1);

/** Key types with their values. */
const keyTypes: Readonly<Record<string, readonly string[]>> = {
  smallint: numbers.map((at) => `${at - 6}::smallint`),
  integer: numbers.map((at) => `${at}::integer`),
  bigint: numbers.map((at) => `${at * 900_000_000_000}::bigint`),
  uuid: numbers.map((at) => `md5('${at}')::uuid`),
  text: numbers.map((at) => `'${['', ' ', 'é', `it''s`, '["a"]', 'null'][at - 1] ?? `key ${at}`}'::text`),
  'varchar(50)': numbers.map((at) => `'${at}%'::varchar(50)`),
  date: numbers.map((at) => `'2024-02-${16 + at}'::date`),
  bytea: numbers.map((at) => `'\\x0${(at % 10).toString()}${at < 10 ? '' : 'ff'}'::bytea`),
  // Postgres stores the longest column of a long row out of line, and that can be the key.
  'long text': numbers.map((at) => `public.wide(${1800 + 40 * at}, ${at})`),
};

const versionColumns = 'epoch hlc origin counter clock seen deleted applied shard request crdt'.split(' ');

/** The first two actions do not change rows. */
const foreignKeyActions = ['no action', 'restrict', 'cascade', 'set null', 'set default'];

const sqlOfKey = (type: string): string => (type === 'long text' ? 'text' : type);

/** Tables that attach must refuse. The partitioned one has an unlogged partition. */
const refusedForms = ['no key', 'deferrable key', 'partitioned', 'unlogged'] as const;

type FamilyKind = 'free' | 'linked' | 'strict' | 'refused';

export function chooseTables(choice: Choice, options: TablesOptions): Table[] {
  const tables: Table[] = [];
  for (let family = 0; family < options.families; family += 1) {
    const own = choice.fork(`family ${family}`);
    // Every scenario has one family of each of these kinds.
    const kind: FamilyKind =
      (['free', 'linked', 'strict'] as const)[family] ??
      own.weighted({ free: 5, linked: 4, strict: 4, refused: 1 });
    const writer =
      kind === 'strict' || (kind === 'linked' && !options.replicaRole) ? own.below(options.nodes) : null;
    const size = kind === 'linked' ? own.between(2, 3) : kind === 'strict' ? own.between(1, 2) : 1;
    const members: Table[] = [];
    for (let at = 0; at < size; at += 1) {
      const name = `t${family}_${at}`;
      members.push(new TableMaker(own.fork(at), { ...options, name, kind, writer, members }).make());
    }
    tables.push(...members);
  }
  return tables;
}

interface MakerOptions extends TablesOptions {
  readonly name: string;
  readonly kind: FamilyKind;
  readonly writer: number | null;
  /** Tables of the family that were already created. */
  readonly members: readonly Table[];
}

class TableMaker {
  readonly #choice: Choice;
  readonly #options: MakerOptions;
  readonly #features: string[] = [];
  readonly #lines: string[] = [];
  readonly #later: string[] = [];
  readonly #triggers: string[] = [];

  constructor(choice: Choice, options: MakerOptions) {
    this.#choice = choice;
    this.#options = options;
  }

  make(): Table {
    const { name, writer, kind } = this.#options;
    const { key, keys } = this.#key();
    const plain = this.#columns();
    const toasted = this.#toasted();
    const columns = [...plain, ...toasted];
    this.#lines.push('mark text');
    const slot = kind === 'strict' ? this.#slot() : null;
    const references = this.#references(key);
    this.#plainTable(key);
    this.#generated();
    this.#checks();
    this.#userTriggers();
    const refused = kind === 'refused' ? this.#choice.fork('refused').of(refusedForms) : null;
    if (refused !== null) this.#features.push(refused);
    if (refused !== 'no key')
      this.#lines.push(
        `primary key (${key.map(({ name }) => name).join(', ')})${refused === 'deferrable key' ? ' deferrable' : ''}`,
      );
    const home = this.#home(columns);
    const body = this.#lines.map((line) => `  ${line}`).join(',\n');
    const unlogged = refused === 'unlogged' ? 'unlogged ' : '';
    const partitioned = refused === 'partitioned' ? ` partition by hash (${key[0]!.name})` : '';
    if (refused === 'partitioned')
      this.#later.push(
        `create unlogged table public.${name}_all partition of public.${name}
          for values with (modulus 1, remainder 0)`,
      );
    return {
      name,
      writer,
      home,
      key,
      keys,
      columns,
      toasted,
      references,
      slot,
      ddl: [`create ${unlogged}table public.${name} (\n${body}\n)${partitioned}`, ...this.#later],
      features: this.#features,
      attach: {
        table: `public.${name}`,
        shards: this.#choice.of([1, 8, 64]),
        conflicts: { strategy: this.#has('vector-clock', 15) ? 'vector-clock' : 'lww' },
        allow: { uniqueConstraints: kind === 'strict', sequences: true, triggers: this.#triggers },
      },
    };
  }

  /** The random choice is made even if the feature is left out, so that nothing else changes. */
  #has(feature: string, percent: number): boolean {
    const has = this.#choice.fork(feature).chance(percent) && !this.#options.without.has(feature);
    if (has) this.#features.push(feature);
    return has;
  }

  #key(): Pick<Table, 'key' | 'keys'> {
    const choice = this.#choice.fork('key');
    const names = Object.keys(keyTypes).filter((type) => !this.#options.without.has(`${type} key`));
    const types = choice.some(names, this.#has('composite key', 30) ? choice.between(2, 3) : 1);
    // A Postgres index entry has at most 2,704 bytes.
    const chosen = types.length > 1 ? types.filter((type) => type !== 'long text') : types;
    this.#features.push(...chosen.map((type) => `${type} key`));
    const columns = this.#has('key named like a version column', 25)
      ? this.#choice.fork('key names').some(versionColumns, chosen.length)
      : ['id', 'id2', 'id3'];
    const key = chosen.map((type, at) => ({ name: columns[at]!, type: sqlOfKey(type) }));
    for (const { name, type } of key) this.#lines.push(`${name} ${type} not null`);
    const keys = numbers.map((_, row) =>
      // The later columns of a key have repeated values.
      chosen.map((type, at) => keyTypes[type]![at === 0 ? row : row % 3]!),
    );
    return { key, keys };
  }

  #columns(): Column[] {
    const columns: Column[] = [];
    const count = this.#choice.fork('columns').between(2, 7);
    for (let at = 0; at < count; at += 1) {
      const choice = this.#choice.fork(`column ${at}`);
      const type = chooseType(choice, this.#options.without);
      const { sql, values } = columnTypes[type]!;
      const name = `c${at}`;
      const isRequired = choice.chance(25);
      const initial = choice.chance(20) || isRequired ? ` default ${choice.of(values)}` : '';
      this.#features.push(type);
      this.#lines.push(`${name} ${sql}${initial}${isRequired ? ' not null' : ''}`);
      columns.push({ name, type, values: isRequired ? values : [...values, 'null'] });
    }
    return columns;
  }

  /**
   * Adds columns that are stored out of line. Their updates travel as deltas, without the unchanged values. A `free`
   * table always gets these columns, because all nodes write it, so its deltas are involved in conflicts.
   */
  #toasted(): Column[] {
    return Object.entries(toastedTypes).flatMap(([type, { sql, values }], at) => {
      if (!this.#has(type, this.#options.kind === 'free' ? 100 : 50)) return [];
      const isRequired = this.#choice.fork(`${type} is required`).chance(40);
      this.#lines.push(`w${at} ${sql}${isRequired ? ' not null' : ''}`);
      return [{ name: `w${at}`, type, values: isRequired ? values : [...values, 'null'] }];
    });
  }

  #slot(): Table['slot'] {
    const form = this.#choice.fork('slot').weighted({
      'unique constraint': 4,
      'deferrable constraint': 3,
      'unique index': 2,
      'partial unique index': 1,
      'exclusion constraint': 2,
    });
    this.#lines.push('slot integer');
    if (this.#options.without.has(form)) return null;
    this.#features.push(form);
    const { name } = this.#options;
    switch (form) {
      case 'unique constraint':
        this.#lines.push('unique (slot)');
        return 'at once';
      case 'deferrable constraint':
        this.#lines.push('unique (slot) deferrable initially deferred');
        return 'later';
      case 'unique index':
        this.#later.push(`create unique index on public.${name} ((slot * 2)) nulls not distinct`);
        return 'at once';
      case 'partial unique index':
        this.#later.push(`create unique index on public.${name} (slot) where slot > 3`);
        return 'at once';
      case 'exclusion constraint':
        this.#lines.push(`exclude using gist (int4range(slot, slot + 1) with &&) deferrable`);
        return 'later';
    }
  }

  #references(key: Table['key']): Reference[] {
    const { members, name, replicaRole, without } = this.#options;
    const references: Reference[] = [];
    const parents = members.length === 0 ? [] : this.#choice.fork('parents').some(members, 2);
    for (const [at, parent] of parents.entries()) {
      if (without.has('foreign key')) break;
      // With a second foreign key to the same parent, one statement on the parent may affect a row twice.
      const times = parents.length === 1 && this.#has('two foreign keys to one table', 25) ? 2 : 1;
      for (let time = 0; time < times; time += 1) references.push(this.#reference(parent, at + time));
    }
    const mayRefer = !['free', 'refused'].includes(this.#options.kind) && replicaRole;
    if (mayRefer && this.#has('reference to itself', 20)) {
      const columns = key.map((column) => `up_${column.name}`);
      for (const [at, column] of columns.entries()) this.#lines.push(`${column} ${key[at]!.type}`);
      this.#lines.push(
        `foreign key (${columns.join(', ')}) references public.${name} ` +
          `${this.#choice.of(['on delete cascade', 'on delete set null', ''])}`,
      );
    }
    return references;
  }

  #reference(parent: Table, at: number): Reference {
    const choice = this.#choice.fork(`reference ${at}`);
    const columns = parent.key.map((column) => `r${at}_${column.name}`);
    for (const [place, column] of columns.entries()) this.#lines.push(`${column} ${parent.key[place]!.type}`);
    const acts = choice.chance(15) || this.#options.replicaRole;
    const actions = acts ? foreignKeyActions : foreignKeyActions.slice(0, 2);
    const onDelete = choice.of(actions);
    const onUpdate = choice.of(actions);
    const deferred = choice.chance(25) ? ' deferrable initially deferred' : '';
    this.#features.push('foreign key', `on delete ${onDelete}`, `on update ${onUpdate}`);
    this.#lines.push(
      `constraint ${this.#options.name}_r${at} foreign key (${columns.join(', ')}) references ` +
        `public.${parent.name} on delete ${onDelete} on update ${onUpdate}${deferred}`,
    );
    return { table: parent, columns };
  }

  /** Adds a table that is not replicated and refers to this one. */
  #plainTable(key: Table['key']): void {
    if (this.#options.kind === 'refused' || !this.#has('referred to by a plain table', 15)) return;
    const { name } = this.#options;
    const columns = key.map((column) => column.name).join(', ');
    const action = this.#choice.fork('plain table').of(['cascade', 'set null']);
    this.#later.push(
      `create table public.${name}_plain (${key.map((column) => `${column.name} ${column.type}`).join(', ')},
        foreign key (${columns}) references public.${name} on delete ${action} on update cascade)`,
    );
  }

  #generated(): void {
    if (this.#has('identity column', 20)) this.#lines.push('n integer generated by default as identity');
    if (this.#has('generated column', 25))
      this.#lines.push(`made text generated always as (left(md5(mark), 8)) stored`);
  }

  #checks(): void {
    if (this.#has('check constraint', 25)) this.#lines.push(`check (mark is null or length(mark) < 60)`);
  }

  /**
   * If replication cannot disable triggers, they run again for the rows that it writes. Then the table only gets
   * triggers for which this is harmless.
   */
  #userTriggers(): void {
    const { name, replicaRole } = this.#options;
    const create = (trigger: string, when: string, body: string): void => {
      this.#triggers.push(`${name}_${trigger}`);
      this.#later.push(
        `create or replace function public.${name}_${trigger}() returns trigger language plpgsql as $$
          begin ${body} end $$`,
        `create trigger ${name}_${trigger} ${when} on public.${name} for each row
          execute function public.${name}_${trigger}()`,
      );
    };
    if (this.#has('trigger that changes the row', 20))
      create('tidy', 'before insert or update', 'new.mark := rtrim(new.mark); return new;');
    if (replicaRole && this.#has('trigger that skips rows', 10))
      create(
        'skip',
        'before insert or update',
        `if new.mark like '%7' then return null; end if; return new;`,
      );
    if (replicaRole && this.#has('trigger that writes elsewhere', 20))
      create(
        'note',
        'after insert or update or delete',
        `insert into public.word_list values ('${name} ' || tg_op) on conflict do nothing; return null;`,
      );
  }

  /**
   * Chooses whether only one node has the table at first. Attach then creates it on the other nodes, which it can do
   * only for simple tables.
   */
  #home(columns: readonly Column[]): number | null {
    const { nodes, writer, members, kind } = this.#options;
    const place = this.#choice.fork('home').below(nodes);
    const can = this.#triggers.length === 0 && members.length === 0 && kind === 'free' && columns.length > 0;
    return can && this.#has('missing on other nodes', 50) ? (writer ?? place) : null;
  }
}

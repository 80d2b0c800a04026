/** The aliases, below the list of collections. */
import { Plus } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Alias, Collection } from '#client/index.ts';
import { Button, Field, Select } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Loaded, Notice } from '../../parts/feedback.tsx';
import { Ago, Badge, Card } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { href } from '../../state/route.ts';
import { client, may, maySomewhere } from '../../state/session.ts';

const remove = ({ name, collection, hidesCollection }: Alias, onDone: () => void): void =>
  confirm({
    title: `Remove the alias ${name}?`,
    text: `${collection} stays. Calls that name ${name} will ${hidesCollection ? 'use the hidden one' : 'fail'}.`,
    action: 'Remove alias',
    danger: true,
    run: async () => {
      await client.aliases.delete(name, { from: collection });
      toast(`Removed the alias ${name}.`);
      onDone();
    },
  });

const facts: readonly Column<Alias>[] = [
  {
    title: 'Alias',
    cell: ({ name, hidesCollection }) => (
      <>
        <strong>{name}</strong> {hidesCollection && <Badge>Hides a collection</Badge>}
      </>
    ),
  },
  {
    title: 'Collection',
    cell: ({ collection }) => <a href={href(['collections', collection])}>{collection}</a>,
  },
  { title: 'Since', wide: true, cell: ({ since }) => <Ago time={since} /> },
];

export function Aliases({ collections }: { readonly collections: readonly Collection[] }) {
  const aliases = useLoad((options) => client.aliases.list(options), [], { everyMs: 15_000 });
  const [dialog, setDialog] = useState<Alias | 'new'>();
  const columns: Column<Alias>[] = [
    ...facts,
    {
      title: 'Actions',
      cell: (alias) =>
        may('putAlias', alias.collection) && (
          <span class="row">
            <Button small onClick={() => setDialog(alias)}>
              Switch
            </Button>
            <Button small onClick={() => remove(alias, aliases.reload)}>
              Remove
            </Button>
          </span>
        ),
    },
  ];
  const add = maySomewhere('putAlias') && (
    <Button small icon={Plus} onClick={() => setDialog('new')}>
      New alias
    </Button>
  );
  return (
    <Card
      flush
      title="Aliases"
      description="Other names for collections, which you can switch."
      actions={add}
    >
      <Loaded of={aliases} lines={1}>
        {(items) =>
          items.length > 0 && (
            <Table label="Aliases" columns={columns} rows={items} keyOf={(alias) => alias.name} />
          )
        }
      </Loaded>
      {dialog && (
        <AliasDialog
          before={dialog === 'new' ? null : dialog}
          names={collections.map(({ name }) => name)}
          onClose={() => (setDialog(undefined), aliases.reload())}
        />
      )}
    </Card>
  );
}

interface DialogProps {
  readonly before: Alias | null;
  readonly names: readonly string[];
  readonly onClose: () => void;
}

/** Changes the alias only if it still points to the collection that the user has seen. */
function AliasDialog({ before, names, onClose }: DialogProps) {
  const [name, setName] = useState(before?.name ?? '');
  const [collection, setCollection] = useState(before?.collection ?? names[0]!);
  const run = async (): Promise<void> => {
    await client.aliases.put(name, { collection, from: before?.collection ?? name });
    toast(`${name} stands for ${collection}.`);
  };
  return (
    <Dialog
      title={before === null ? 'New alias' : `Switch ${name}`}
      description="An alias copies no rows. Callers need their rights on the collection behind it."
      submit={{ label: before === null ? 'Create' : 'Switch', run }}
      onClose={onClose}
    >
      {before === null && <Field label="Name" mono required value={name} onChange={setName} />}
      <Select
        label="Collection"
        options={names.map((value) => ({ value, label: value }))}
        value={collection}
        onChange={setCollection}
      />
      {before === null && names.includes(name) && (
        <Notice tone="warn">
          The alias will hide the collection {name}. Calls that name it will use {collection}.
        </Notice>
      )}
    </Dialog>
  );
}

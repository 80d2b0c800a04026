/** The embedder of a collection: its backlog, and the forms that add an embedder or switch to another model. */
import { Sparkles } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Collection, EmbeddingState } from '#client/index.ts';
import { Command } from '../../parts/code.tsx';
import { Button, Field, Select } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Notice } from '../../parts/feedback.tsx';
import { countText, dash } from '../../parts/format.ts';
import { Card, Facts } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';
import { follow } from './activity.tsx';
import { useForm, type Form } from './form.ts';

/** The configured embedding endpoints. Undefined until the gateway has answered. */
export const useEndpoints = () => useLoad((options) => client.collections.embedders(options), []).data;

export const NoEndpoint = () => (
  <Notice title="No model is set up that embeds texts">
    <div class="stack tight">
      Name an endpoint in PGQUORUM_EMBEDDERS. For a trial, start pgquorum with a small model of its own:
      <Command text="npm start -- --local-model" />
    </div>
  </Notice>
);

/** Lets the user choose the model that embeds the texts of a new collection. */
export function Endpoints({
  value = '',
  onChange,
}: {
  value: string | undefined;
  onChange: (name: string) => void;
}) {
  const endpoints = useEndpoints();
  if (endpoints === undefined) return null;
  if (endpoints.length === 0) return <NoEndpoint />;
  const options = endpoints.map(({ name, model }) => ({
    value: name,
    label: `${model ?? 'The endpoint'} (${name})`,
  }));
  if (options.length === 1) return <p class="muted">{options[0]!.label} will embed the texts.</p>;
  return (
    <Select
      label="Model"
      options={[{ value, label: 'Choose one' }, ...options].slice(value ? 1 : 0)}
      value={value}
      onChange={onChange}
    />
  );
}

/** The initial values of the embedder form. An empty value means the gateway's default. */
export const blankEmbedder = {
  textIn: 'field' as 'field' | 'column',
  text: '',
  endpoint: '',
  model: '',
  passagePrefix: '',
  queryPrefix: '',
};

type Values = typeof blankEmbedder;

export const embedderOf = ({ textIn, text, ...others }: Values) =>
  Object.fromEntries(Object.entries({ ...others, [textIn]: text }).filter(([, value]) => value !== ''));

const places = [
  { value: 'field', label: 'In a field' },
  { value: 'column', label: 'In a column' },
] as const;

/** `asks` lists where the text to embed may be stored: in a field or a column. If empty, the form does not ask. */
export function EmbedderFields({
  values,
  field,
  asks,
}: Form<Values> & { asks: readonly Values['textIn'][] }) {
  const endpoints = useEndpoints();
  if (endpoints?.length === 0) return <NoEndpoint />;
  const usual = endpoints?.length === 1 ? endpoints[0] : undefined;
  const { model } = endpoints?.find(({ name }) => name === values.endpoint) ?? usual ?? {};
  const names = [
    { value: '', label: usual?.name ?? 'Choose one' },
    ...(usual ? [] : (endpoints ?? []).map(({ name }) => name)),
  ];
  return (
    <div class="columns three">
      {asks.length > 1 && <Select label="Text to embed" options={places} {...field('textIn')} />}
      {asks.length > 0 && (
        <Field label={`The ${values.textIn} with the text`} mono required {...field('text')} />
      )}
      <Select label="Endpoint" options={names} {...field('endpoint')} />
      <Field label="Model" mono placeholder={model} {...field('model')} />
      <Field label="Prefix of passages" mono placeholder="none" {...field('passagePrefix')} />
      <Field label="Prefix of questions" mono placeholder="none" {...field('queryPrefix')} />
    </div>
  );
}

function EmbedderDialog({ collection, onClose }: { collection: Collection; onClose: () => void }) {
  const [{ name, definition }] = useState(collection);
  const { embedder, attached } = definition;
  const form = useForm<Values>({ ...blankEmbedder, textIn: attached ? 'column' : 'field' });
  const run = async (): Promise<void> => {
    const request = embedderOf(form.values);
    if (embedder === undefined) await client.collections.change(name, { embedder: request });
    else follow(name, (await client.collections.reembed(name, request)).job.id, 'Moving to the new model');
  };
  return (
    <Dialog
      wide
      title={embedder ? `Move ${name} to another model` : `Embed the texts of ${name}`}
      description={
        embedder
          ? 'A job sends the text of every row to the new model, and then switches. Reads and writes go on.'
          : 'Rows without a vector then get one. Those that have one keep it, so it must be of the same model.'
      }
      submit={{ label: embedder ? 'Move' : 'Save', run }}
      onClose={onClose}
    >
      <EmbedderFields {...form} asks={embedder ? [] : attached ? ['field', 'column'] : ['field']} />
    </Dialog>
  );
}

const stateColumns: Column<EmbeddingState>[] = [
  { title: 'Node', cell: ({ node }) => <strong>{node}</strong> },
  { title: 'Waiting rows', kind: 'number', cell: ({ waiting }) => countText(waiting) },
  { title: 'Failed', kind: 'number', cell: ({ failed }) => countText(failed) },
  {
    title: 'Problem',
    cell: ({ problem, failedKey, error }) =>
      problem ?? (error === null ? dash : `Row ${failedKey}: ${error}`),
  },
];

function States({ name }: { readonly name: string }) {
  const { data } = useLoad((options) => client.collections.get(name, options), [], { everyMs: 5000 });
  // If an alias has the same name as this collection, the answer describes the alias's target. Ignore it then.
  if (data?.name !== name || data.embedding === undefined) return null;
  return (
    <Table
      label="Embedding by node"
      columns={stateColumns}
      rows={data.embedding}
      keyOf={({ node }) => node}
    />
  );
}

const remove = (name: string): void =>
  confirm({
    title: 'Remove the embedder?',
    text: 'The rows keep their vectors. Writes and searches must then bring their own.',
    action: 'Remove embedder',
    run: async () => void (await client.collections.change(name, { embedder: null })),
  });

export function Embedder({ collection }: { readonly collection: Collection }) {
  const { name, definition } = collection;
  const { embedder, nextEmbedder } = definition;
  const [isOpen, setOpen] = useState(false);
  const actions = may('changeCollection', name) && nextEmbedder === undefined && (
    <>
      {embedder && (
        <Button small kind="ghost" onClick={() => remove(name)}>
          Remove
        </Button>
      )}
      <Button small icon={Sparkles} onClick={() => setOpen(true)}>
        {embedder ? 'Move to another model' : 'Add an embedder'}
      </Button>
    </>
  );
  return (
    <Card title="Embedder" actions={actions}>
      {embedder === undefined ? (
        <p class="muted">There is none, so writes and searches bring their own vectors.</p>
      ) : (
        <Facts
          of={{
            Text: embedder.field ? `In the field ${embedder.field}` : `In the column ${embedder.column}`,
            Model: `${embedder.model}, at the endpoint ${embedder.endpoint}`,
            'Prefix of passages': embedder.passagePrefix,
            'Prefix of questions': embedder.queryPrefix,
            'Moving to': nextEmbedder?.model,
          }}
        />
      )}
      {(embedder ?? nextEmbedder) && may('getCollection', name) && <States name={name} />}
      {isOpen && <EmbedderDialog collection={collection} onClose={() => setOpen(false)} />}
    </Card>
  );
}

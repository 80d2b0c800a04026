/** The forms that create a collection and change its definition. */
import { useState } from 'preact/hooks';
import type {
  Collection,
  CollectionChange,
  CollectionDefinition,
  Consistency,
  ConflictRules,
  Metric,
  Quantization,
  VectorType,
} from '#client/index.ts';
import { Checkbox, Field, Select } from '../../parts/controls.tsx';
import { Dialog } from '../../parts/dialog.tsx';
import { Notice } from '../../parts/feedback.tsx';
import { toast } from '../../parts/toast.tsx';
import { navigate } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { follow } from './activity.tsx';
import { useForm, type Form } from './form.ts';
import { readObject, textNamesOf } from './values.ts';
import { blankEmbedder, EmbedderFields, embedderOf } from './embedder.tsx';

/** The form values for the settings that can be changed later. An empty value means the gateway's default. */
function settingsOf(definition?: CollectionDefinition) {
  const { index = { type: 'async' }, textSearch: text, conflicts } = definition ?? {};
  return {
    index: index.type,
    m: 'm' in index ? String(index.m) : '',
    efConstruction: 'm' in index ? String(index.efConstruction) : '',
    quantization: (definition === undefined ? '' : (definition.quantization ?? 'none')) as Quantization | '',
    metadataIndex: definition === undefined || definition.metadataIndex === true,
    rangeFields: definition?.rangeFields?.join(', ') ?? '',
    textIn: text === undefined ? '' : 'column' in text ? 'column' : 'field',
    text: text === undefined ? '' : textNamesOf(text).join(', '),
    language: text?.language ?? 'english',
    consistency: (definition?.consistency ?? '') as Consistency | '',
    writes: definition?.writes ?? 'any',
    coordinator: (definition?.coordinator ?? 'nearest') as keyof typeof coordinatorLabels,
    strategy: (conflicts?.strategy ?? '') as NonNullable<ConflictRules['strategy']> | '',
    crdt: JSON.stringify(conflicts?.crdt) ?? '',
    resolver: conflicts?.resolver ?? '',
    counters: conflicts?.counters?.join(', ') ?? '',
    merge: (conflicts?.merge ?? 'rows') as keyof typeof mergeLabels,
    together: groupsText(conflicts?.together) ?? '',
  };
}

type Settings = ReturnType<typeof settingsOf>;

const numberIn = (text: string): number | undefined => (text === '' ? undefined : Number(text));

const namesIn = (text: string): string[] =>
  text
    .split(',')
    .map((name) => name.trim())
    .filter(Boolean);

export const groupsText = (groups?: readonly (readonly string[])[]): string | undefined =>
  groups?.map((group) => group.join(', ')).join('; ');

const mergingOf = ({ counters, merge, together }: Settings): ConflictRules => ({
  counters: namesIn(counters),
  merge,
  together: (merge === 'rows' ? [] : together.split(';').map(namesIn)).filter(({ length }) => length > 0),
});

/** The form may still hold half precision from `hnsw`, which the index `async` does not have. */
const quantizationOf = ({ index, quantization }: Settings): Settings['quantization'] =>
  index === 'async' && quantization === 'halfvec' ? 'none' : quantization;

function requestOf(settings: Settings): Omit<CollectionChange, 'embedder'> {
  const { index: type, textIn, text, language, strategy } = settings;
  const fields = namesIn(text);
  const source = textIn === 'column' ? { column: text } : fields.length > 1 ? { fields } : { field: text };
  const hnsw = { m: numberIn(settings.m), efConstruction: numberIn(settings.efConstruction) };
  const crdt =
    strategy === 'crdt' ? (readObject('CRDT fields', settings.crdt) as ConflictRules['crdt']) : undefined;
  return {
    index: { type, ...(type === 'hnsw' && hnsw) },
    quantization: (type !== 'none' && quantizationOf(settings)) || undefined,
    metadataIndex: settings.metadataIndex,
    rangeFields: namesIn(settings.rangeFields),
    textSearch: textIn === '' ? null : { ...source, language },
    consistency: settings.consistency || undefined,
    writes: settings.writes,
    coordinator: settings.coordinator,
    conflicts:
      strategy === ''
        ? undefined
        : {
            strategy,
            crdt,
            resolver: strategy === 'custom' ? settings.resolver : undefined,
            ...mergingOf(settings),
          },
  };
}

const indexLabels = { async: 'Async', hnsw: 'HNSW', none: 'None' } as const;

const indexHints = {
  async: 'Gateways search it in memory. Plain SQL does not use it.',
  hnsw: 'On the table, so plain SQL uses it. Writes are slower.',
  none: 'Searches compare all rows.',
} as const;

const quantizationLabels = { none: 'None', halfvec: 'Half precision', binary: 'Binary' } as const;

export const strategyLabels = {
  lww: 'Last write wins',
  'vector-clock': 'Vector clocks',
  crdt: 'CRDT fields',
  custom: 'Own resolver',
} as const;
export const mergeLabels = { rows: 'One row wins', columns: 'Columns merge' } as const;
export const writesLabels = { any: 'On every node', leased: 'One writer per shard' } as const;
export const coordinatorLabels = { nearest: 'Nearest replica', primary: 'Primary of the shard' } as const;

const optionsOf = <Value extends string>(labels: Readonly<Record<Value, string>>) =>
  (Object.keys(labels) as Value[]).map((value) => ({ value, label: labels[value] }));

function IndexFields({
  values,
  field,
  before,
}: Form<Settings> & { readonly before: CollectionDefinition | undefined }) {
  const { index } = values;
  // For an attached table, only the asynchronous index can be added or removed.
  const isOurs = before?.attached === undefined || index === 'async';
  const other = before?.index.type === 'async' ? 'none' : before?.index.type;
  const types = optionsOf(indexLabels).filter(
    ({ value }) => !before?.attached || value === 'async' || value === other,
  );
  const hasGraph = isOurs && index === 'hnsw';
  const quantizations =
    index === 'async'
      ? optionsOf({ none: 'Each node chooses', binary: quantizationLabels.binary })
      : [...(before ? [] : byDefault), ...optionsOf(quantizationLabels)];
  return (
    <div class="columns three">
      <Select label="Vector index" hint={indexHints[index]} options={types} {...field('index')} />
      {hasGraph && <Field label="m" type="number" placeholder="16" {...field('m')} />}
      {hasGraph && (
        <Field label="ef_construction" type="number" placeholder="64" {...field('efConstruction')} />
      )}
      {isOurs && index !== 'none' && (
        <Select
          label="Quantization"
          options={quantizations}
          {...field('quantization')}
          value={quantizationOf(values) || (index === 'async' ? 'none' : '')}
        />
      )}
    </div>
  );
}

const FilterFields = ({ field }: Form<Settings>) => (
  <>
    <Field
      label="Fields for ranges"
      mono
      placeholder="price, year"
      hint="Fields of the metadata that filters compare with $gt or $lt. Each gets an index."
      {...field('rangeFields')}
    />
    <Checkbox
      label="Index the metadata"
      hint="Filters get faster, and writes a little slower."
      checked={field('metadataIndex').value}
      onChange={field('metadataIndex').onChange}
    />
  </>
);

const MergeFields = ({ values, field }: Form<Settings>) => (
  <div class="columns three">
    <Field
      label="Counters"
      mono
      placeholder="balance, views"
      hint="Their changes add up."
      {...field('counters')}
    />
    <Select label="Concurrent updates" options={optionsOf(mergeLabels)} {...field('merge')} />
    {values.merge === 'columns' && (
      <Field
        label="Columns that change as one"
        mono
        placeholder="body, embedding; city, zip"
        hint="Those that a constraint ties do so anyway."
        {...field('together')}
      />
    )}
  </div>
);

const CoordinatorField = ({ field }: Form<Settings>) => (
  <div class="columns three">
    <Select label="Coordinator" options={optionsOf(coordinatorLabels)} {...field('coordinator')} />
  </div>
);

const byDefault = [{ value: '', label: 'Default' }] as const;

function SettingsFields({
  form: { values, field },
  before,
}: {
  form: Form<Settings>;
  before?: CollectionDefinition;
}) {
  const texts = optionsOf({ '': 'None', field: 'In a field', column: 'In a column' }).slice(
    0,
    before ? 3 : 2,
  );
  const strategies = optionsOf(strategyLabels).slice(0, before?.attached ? 2 : 4);
  return (
    <>
      {before?.dimension !== 0 && <IndexFields values={values} field={field} before={before} />}
      <div class="columns three">
        <Select<string> label="Text search" options={texts} {...field('textIn')} />
        {values.textIn !== '' && (
          <Field label={`Name of the ${values.textIn}`} mono required {...field('text')} />
        )}
        {values.textIn !== '' && <Field label="Language" required {...field('language')} />}
      </div>
      <div class="columns three">
        <Select
          label="Consistency"
          options={[...(before?.consistency ? [] : byDefault), 'one', 'quorum', 'all']}
          {...field('consistency')}
        />
        <Select label="Writes" options={optionsOf(writesLabels)} {...field('writes')} />
        <Select
          label="Conflicts"
          options={[...(before ? [] : byDefault), ...strategies]}
          {...field('strategy')}
        />
      </div>
      {values.writes === 'any' && <CoordinatorField values={values} field={field} />}
      {values.strategy === 'crdt' && (
        <Field
          label="CRDT fields"
          mono
          required
          placeholder={'{"views": "g-counter", "tags": "or-set"}'}
          {...field('crdt')}
        />
      )}
      {values.strategy === 'custom' && (
        <Field label="Resolver" mono required placeholder="sql:schema.function" {...field('resolver')} />
      )}
      {before?.attached ? (
        <MergeFields values={values} field={field} />
      ) : (
        <FilterFields values={values} field={field} />
      )}
    </>
  );
}

const metricsOf = (type: VectorType): readonly Metric[] =>
  type === 'bit' ? ['hamming', 'jaccard'] : ['cosine', 'l2', 'inner-product', 'l1'];

const sourceLabels = { own: 'My own vectors', texts: 'Texts, which a model embeds' } as const;

const blank = {
  name: '',
  source: 'own' as keyof typeof sourceLabels,
  dimension: '',
  vectorType: 'vector' as VectorType,
  metric: 'cosine' as Metric,
  shards: '',
  replicas: '',
  tenantField: '',
};

const MoreFields = ({
  field,
  settings,
}: Pick<Form<typeof blank>, 'field'> & { settings: Form<Settings> }) => (
  <details>
    <summary>Indexes, shards and conflicts</summary>
    <div class="stack">
      <div class="columns three">
        <Field label="Shards" type="number" placeholder="Default" {...field('shards')} />
        <Field label="Replicas of each shard" type="number" placeholder="Default" {...field('replicas')} />
        <Field label="Field of the tenant" mono placeholder="none" {...field('tenantField')} />
      </div>
      <SettingsFields form={settings} />
    </div>
  </details>
);

export function CreateDialog({ onClose }: { readonly onClose: () => void }) {
  const settings = useForm(settingsOf());
  const { values, field } = useForm(blank);
  const embedder = useForm(blankEmbedder);
  const { name, source, vectorType } = values;
  const metrics = metricsOf(vectorType);
  const metric = metrics.includes(values.metric) ? values.metric : metrics[0]!;
  const chooseType = (type: VectorType): void => {
    field('vectorType').onChange(type);
    // The index `async` does not serve sparse vectors.
    if (type === 'sparsevec' && settings.values.index === 'async') settings.field('index').onChange('hnsw');
  };
  const run = async (): Promise<void> => {
    const { textSearch, ...request } = requestOf(settings.values);
    await client.collections.put(name, {
      ...request,
      textSearch: textSearch ?? undefined,
      ...(source === 'own'
        ? { dimension: Number(values.dimension) }
        : { embedder: embedderOf(embedder.values) }),
      vectorType,
      metric,
      shards: numberIn(values.shards),
      replicationFactor: numberIn(values.replicas),
      tenant: values.tenantField === '' ? undefined : { field: values.tenantField },
    });
    navigate(['collections', name]);
  };
  return (
    <Dialog
      wide
      title="New collection"
      description="It is created on every node, as a table that SQL can use too."
      submit={{ label: 'Create', run }}
      onClose={onClose}
    >
      <Field
        label="Name"
        mono
        required
        hint="Lower-case letters, digits and underscores."
        {...field('name')}
      />
      <div class="columns three">
        <Select label="Rows bring" options={optionsOf(sourceLabels)} {...field('source')} />
        {source === 'own' && (
          <Field
            label="Dimensions"
            type="number"
            required
            placeholder="such as 768"
            {...field('dimension')}
          />
        )}
        <Select
          label="Type"
          options={['vector', 'halfvec', 'sparsevec', 'bit']}
          value={vectorType}
          onChange={chooseType}
        />
        <Select label="Distance" options={metrics} {...field('metric')} value={metric} />
      </div>
      {source === 'texts' && <EmbedderFields {...embedder} asks={['field']} />}
      <MoreFields field={field} settings={settings} />
    </Dialog>
  );
}

export function ChangeDialog({ collection, onClose }: { collection: Collection; onClose: () => void }) {
  const [{ name, definition }] = useState(collection);
  const first = settingsOf(definition);
  const form = useForm(first);
  const [replicas, setReplicas] = useState(String(definition.replicationFactor ?? ''));
  // Sends only the settings that differ, because the gateway rebuilds every index that a request names.
  const run = async (): Promise<void> => {
    const before = new Map(Object.entries(requestOf(first)));
    // If the index type changes, always send the quantization. The new type may have a different default.
    if (form.values.index !== first.index) before.delete('quantization');
    const changed = Object.entries(requestOf(form.values)).filter(
      ([key, value]) => JSON.stringify(value) !== JSON.stringify(before.get(key)),
    );
    const factor = numberIn(replicas) ?? definition.replicationFactor;
    const isPlaced = factor === definition.replicationFactor;
    if (!isPlaced) changed.push(['replicationFactor', factor!]);
    if (changed.length === 0) return;
    const { job } = await client.collections.change(name, Object.fromEntries(changed));
    if (job) follow(name, job.id, isPlaced ? 'Building the indexes' : 'Changing the replicas');
    else toast(`Changed ${name}.`);
  };
  return (
    <Dialog
      wide
      title={`Change ${name}`}
      description="Dimensions, type, distance and shards cannot be changed."
      submit={{ label: 'Save', run }}
      onClose={onClose}
    >
      <SettingsFields form={form} before={definition} />
      {!definition.attached && (
        <Field
          label="Replicas of each shard"
          type="number"
          placeholder="All nodes"
          hint="Once it has a number, the collection cannot go back to all nodes."
          value={replicas}
          onChange={setReplicas}
        />
      )}
      {!definition.attached && (
        <Notice>A job builds the indexes that you change, on one node after the other.</Notice>
      )}
    </Dialog>
  );
}

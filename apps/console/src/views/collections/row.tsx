/** Shows, adds, edits and deletes one row. */
import { Pencil, ScanSearch, Trash2 } from 'lucide-preact';
import { useState } from 'preact/hooks';
import { PgquorumError, type CallOptions, type Collection, type StoredVector } from '#client/index.ts';
import { isTaken } from '../../../../../libs/files/import.ts';
import { CopyButton, Json } from '../../parts/code.tsx';
import { Button, Field } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { Badge, Facts } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { href } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { likeHref } from './matches.tsx';
import {
  embeddingText,
  exampleVector,
  fieldsOf,
  hasMetadata,
  mergePatch,
  readEmbedding,
  readObject,
} from './values.ts';

interface Props {
  readonly collection: Collection;
  readonly onClose: () => void;
}

async function readRow(collection: string, id: string, options?: CallOptions): Promise<StoredVector | null> {
  const [found] = await client.vectors.getAll(collection, [id], { ...options, include: 'columns' });
  if (!('error' in found!)) return found!;
  if (found.error.code === 'vector_not_found') return null;
  throw new Error(found.error.detail);
}

export function RowDialog({ collection, id, onClose }: Props & { readonly id: string }) {
  const { name, definition } = collection;
  const loaded = useLoad((options) => readRow(name, id, options), []);
  const [edited, edit] = useState<StoredVector>();
  const row = loaded.data;
  const remove = (): void =>
    confirm({
      title: 'Delete this row?',
      text: `The row ${id} is deleted on all nodes.`,
      action: 'Delete row',
      danger: true,
      run: async () => {
        await client.vectors.deleteAll(name, [id]);
        toast('Deleted 1 row.');
        onClose();
      },
    });
  // Editing needs the row's version, to detect a concurrent change.
  const isEditable = row?.version != null && (hasMetadata(definition) || definition.dimension > 0);
  const actions = row && (
    <>
      {may('deleteVectors', name) && (
        <Button icon={Trash2} onClick={remove}>
          Delete
        </Button>
      )}
      {may('patchVector', name) && isEditable && (
        <Button icon={Pencil} onClick={() => edit(row)}>
          Edit
        </Button>
      )}
      {row.embedding !== null && definition.dimension > 0 && (
        <Button kind="primary" icon={ScanSearch} href={likeHref(name, id)}>
          Find similar
        </Button>
      )}
    </>
  );
  if (edited) return <EditDialog collection={collection} row={edited} onClose={() => edit(undefined)} />;
  return (
    <Dialog wide title={id} description={`A row of ${name}`} actions={actions} onClose={onClose}>
      <Loaded of={loaded} lines={5}>
        {(found) => (found ? <RowFacts row={found} /> : <Empty title="There is no such row" />)}
      </Loaded>
      {may('listRowReplicas', name) && <Replicas collection={name} id={id} />}
      {may('listConflicts', name) && <OpenConflicts collection={name} id={id} />}
    </Dialog>
  );
}

const stateTones = { present: 'good', deleted: 'neutral', absent: 'neutral', unknown: 'warn' } as const;

function Replicas({ collection, id }: { readonly collection: string; readonly id: string }) {
  const loaded = useLoad((options) => client.vectors.replicas(collection, id, options), [id]);
  return (
    <Loaded of={loaded} lines={3}>
      {(replicas) => (
        <Table
          label="The row on each node"
          rows={replicas}
          keyOf={({ node }) => node}
          columns={[
            { title: 'Node', cell: ({ node }) => node },
            {
              title: 'Row',
              cell: ({ state, problem }) => (
                <>
                  <Badge tone={stateTones[state]}>{state}</Badge> {problem}
                </>
              ),
            },
            { title: 'Version', cell: ({ version }) => version && <code>{version.text}</code> },
            { title: 'Written on', cell: ({ version }) => version?.origin },
          ]}
        />
      )}
    </Loaded>
  );
}

/** A deleted row may have conflicts too. */
function OpenConflicts({ collection, id: key }: { readonly collection: string; readonly id: string }) {
  const { data } = useLoad(
    (options) => client.conflicts.list({ collection, key, state: 'open', limit: 1 }, options),
    [key],
  );
  if (!data?.items.length) return null;
  return (
    <Notice tone="warn" title="A write of this row has lost a conflict">
      <a href={href(['conflicts'], { collection, key })}>Show its open conflicts</a>
    </Notice>
  );
}

function RowFacts({ row }: { readonly row: StoredVector }) {
  const { columns, metadata, embedding, crdt, version, node } = row;
  const hasColumns = Object.keys(fieldsOf(columns)).length > 0;
  const text = embeddingText(embedding);
  const vector = (
    <div class="row vector-text">
      <code class="truncate grow">{text.slice(0, 300)}</code>
      <CopyButton text={text} label="Copy vector" />
    </div>
  );
  return (
    <>
      {hasColumns && <Json label="Columns" value={columns} />}
      {metadata !== null && <Json label="Metadata" value={metadata} />}
      <Facts
        of={{
          Vector: embedding !== null ? vector : hasColumns ? undefined : 'none',
          'CRDT fields': crdt === undefined ? undefined : <Json label="CRDT fields" value={crdt} />,
          Version: version && (
            <>
              <code>{version.text}</code>{' '}
              {version.origin && <span class="muted">written on {version.origin}</span>}
            </>
          ),
          'Read from': node,
        }}
      />
    </>
  );
}

interface Texts {
  readonly metadata: string;
  readonly embedding: string;
}

const RowFields = ({
  collection: { definition },
  texts,
  onChange,
  hint,
}: {
  collection: Collection;
  texts: Texts;
  onChange: (texts: Texts) => void;
  hint?: string;
}) => (
  <>
    {hasMetadata(definition) && (
      <Field
        label="Metadata"
        mono
        lines={9}
        placeholder={'{"title": "…"}'}
        hint={hint}
        value={texts.metadata}
        onChange={(metadata) => onChange({ ...texts, metadata })}
      />
    )}
    {definition.dimension > 0 && (
      <Field
        label="Vector"
        mono
        lines={4}
        placeholder={exampleVector(definition)}
        hint={
          definition.embedder
            ? 'Without one, the model embeds the text.'
            : 'Searches do not find a row without a vector.'
        }
        value={texts.embedding}
        onChange={(embedding) => onChange({ ...texts, embedding })}
      />
    )}
  </>
);

export function AddDialog({ collection, onClose }: Props) {
  const { name, definition } = collection;
  const [id, setId] = useState('');
  const [texts, setTexts] = useState({
    metadata: '',
    embedding: '',
  });
  const run = async (): Promise<void> => {
    const metadata = hasMetadata(definition) ? readObject('The metadata', texts.metadata) : undefined;
    const embedding =
      readEmbedding(texts.embedding, definition) ?? (definition.embedder?.field ? undefined : null);
    if (await isTaken(client, name, id)) throw new Error(`The row ${id} exists. Open it to edit it.`);
    await client.vectors.upsert(name, [{ id, embedding, metadata }]);
    toast('Added 1 row.');
  };
  const hint =
    definition.attached && 'A key of several columns is a JSON array of texts, such as ["acme","7"].';
  return (
    <Dialog wide title="Add a row" submit={{ label: 'Add', run }} onClose={onClose}>
      <Field label="Id" mono required hint={hint} value={id} onChange={setId} />
      <RowFields collection={collection} texts={texts} onChange={setTexts} />
    </Dialog>
  );
}

/** Sends only what was changed, and only if the row still has the version that the person has seen. */
function EditDialog({ collection, row, onClose }: Props & { readonly row: StoredVector }) {
  const { name, definition } = collection;
  const before = fieldsOf(row.metadata);
  const first = {
    metadata: JSON.stringify(before, null, 2),
    embedding: embeddingText(row.embedding),
  };
  const [texts, setTexts] = useState(first);
  const [newer, setNewer] = useState<StoredVector>();
  const run = async (): Promise<boolean> => {
    const patch = mergePatch(before, readObject('The metadata', texts.metadata));
    const metadata = Object.keys(patch).length === 0 ? undefined : patch;
    const embedding =
      texts.embedding === first.embedding ? undefined : readEmbedding(texts.embedding, definition);
    if (metadata === undefined && embedding === undefined) return true;
    try {
      await client.vectors.patch(
        name,
        row.id,
        { metadata, embedding },
        { ifMatch: (newer ?? row).version!.text },
      );
      toast('Saved the row.');
      return true;
    } catch (cause) {
      if (!(cause instanceof PgquorumError) || cause.code !== 'version_mismatch') throw cause;
      const current = await readRow(name, row.id);
      if (current === null) throw new Error('Somebody has deleted this row. Nothing was saved.', { cause });
      setNewer(current);
      return false;
    }
  };
  return (
    <Dialog
      wide
      title={`Edit ${row.id}`}
      submit={{ label: newer ? 'Apply my changes' : 'Save', run }}
      onClose={onClose}
    >
      <RowFields
        collection={collection}
        texts={texts}
        onChange={setTexts}
        hint="A field that you set to null is removed."
      />
      {newer && (
        <>
          <Notice tone="warn" role="alert" title="Somebody has changed this row. Nothing was saved.">
            This is the row now. You can apply your changes to it: fields that you have not changed stay as
            they are.
          </Notice>
          <RowFacts row={newer} />
        </>
      )}
    </Dialog>
  );
}

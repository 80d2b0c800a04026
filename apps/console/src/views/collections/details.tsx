/** The definition of a collection, its indexes, and its shards by node. */
import { Settings2, Trash2, Unlink } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Collection, Shard, VectorIndexState } from '#client/index.ts';
import { typeText } from '../../../../../libs/files/type-text.ts';
import { Button } from '../../parts/controls.tsx';
import { confirm } from '../../parts/dialog.tsx';
import { Loaded, Notice } from '../../parts/feedback.tsx';
import { bytesText, countText, dash, plural } from '../../parts/format.ts';
import { Ago, Card, Facts } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { navigate } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { DetachDialog } from './attach.tsx';
import {
  ChangeDialog,
  coordinatorLabels,
  strategyLabels,
  writesLabels,
  groupsText,
  mergeLabels,
} from './definition.tsx';
import { indexesOf } from './values.ts';
import { Embedder } from './embedder.tsx';
import { TableTopic } from './table-topic.tsx';

const drop = (name: string): void =>
  confirm({
    title: `Drop ${name}?`,
    text: 'This removes the table with all its rows and conflicts from every node. Only a backup can bring it back.',
    action: 'Drop collection',
    typed: name,
    run: async () => {
      await client.collections.drop(name);
      toast(`Dropped ${name}.`);
      navigate(['collections']);
    },
  });

export function Details({ collection }: { readonly collection: Collection }) {
  const { name, definition } = collection;
  const [dialog, setDialog] = useState<'change' | 'detach'>();
  const close = () => setDialog(undefined);
  return (
    <>
      <div class="columns">
        <Card
          title="Definition"
          actions={
            may('changeCollection', name) && (
              <Button small icon={Settings2} onClick={() => setDialog('change')}>
                Change
              </Button>
            )
          }
        >
          <Definition collection={collection} />
        </Card>
        <Indexes collection={collection} />
      </div>
      {definition.dimension > 0 && /^(vector|halfvec)$/.test(definition.vectorType) && (
        <Embedder collection={collection} />
      )}
      {definition.index.type === 'async' && may('getCollection', name) && <IndexStates name={name} />}
      {may('listTableTopics') && <TableTopic name={name} />}
      {may('listShards', name) && <Shards name={name} />}
      {definition.attached && may('detachTable', name) && (
        <Card
          class="removal"
          title="Detach the table"
          description="Each node keeps its table, and replication ends."
          actions={
            <Button icon={Unlink} onClick={() => setDialog('detach')}>
              Detach
            </Button>
          }
        />
      )}
      {!definition.attached && may('dropCollection', name) && (
        <Card
          class="removal"
          title="Drop the collection"
          description="Its rows are deleted on every node."
          actions={
            <Button kind="danger" icon={Trash2} onClick={() => drop(name)}>
              Drop
            </Button>
          }
        />
      )}
      {dialog === 'change' && <ChangeDialog collection={collection} onClose={close} />}
      {dialog === 'detach' && (
        <DetachDialog name={name} losesIndex={definition.index.type === 'async'} onClose={close} />
      )}
    </>
  );
}

function Indexes({ collection: { name, definition } }: { readonly collection: Collection }) {
  const indexes = indexesOf(definition);
  return (
    <Card title="Indexes">
      {indexes.length > 0 && (
        <Facts of={Object.fromEntries(indexes.map((index) => [index.name, index.about]))} />
      )}
      {definition.index.type === 'async' && (
        <p class="muted">
          In SQL, <code>select * from pgquorum.search('{name}', '[…]', 10)</code> uses this index, and returns{' '}
          <code>id</code> and <code>distance</code>.
          {!definition.attached && (
            <>
              {' '}
              A plain <code>{'order by embedding <=> …'}</code> is right, but reads all rows. The one option
              that adds the index of pgvector is <code>--index hnsw</code>, or HNSW under Change.
            </>
          )}
        </p>
      )}
      {definition.attached ? (
        <p class="muted">The indexes on an attached table are yours. Manage them with SQL.</p>
      ) : (
        definition.index.type === 'none' && (
          <p class="muted">There is no vector index, so searches compare all rows.</p>
        )
      )}
    </Card>
  );
}

const buildText = ({ buildProgress }: VectorIndexState): string =>
  buildProgress === null ? dash : `${Math.floor(100 * buildProgress)} %`;

const stateColumns: Column<VectorIndexState>[] = [
  { title: 'Node', cell: ({ node }) => <strong>{node}</strong> },
  { title: 'Quantization', wide: true, cell: ({ quantization }) => quantization ?? 'no codes yet' },
  { title: 'Rows', kind: 'number', cell: ({ rows }) => countText(rows) },
  { title: 'Build', cell: buildText },
];

function IndexStates({ name }: { readonly name: string }) {
  const loaded = useLoad((options) => client.collections.get(name, options), [], { everyMs: 15_000 });
  // If an alias has the same name as this collection, the answer describes the alias's target. Ignore it then.
  const states = (loaded.data?.name === name && loaded.data.vectorIndex) || [];
  if (loaded.data !== undefined && states.length === 0) return null;
  return (
    <Card
      flush
      title="Vector index by node"
      description="Without codes, searches compare all rows. A small collection needs none."
    >
      {states.map(
        ({ node, problem }) =>
          problem !== null && (
            <Notice key={node} tone="bad">
              {node} cannot maintain the index: {problem}
            </Notice>
          ),
      )}
      <Loaded of={loaded}>
        {() => (
          <Table
            label="Vector index by node"
            columns={stateColumns}
            rows={states}
            keyOf={({ node }) => node}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Definition({ collection: { definition, createdAt } }: { readonly collection: Collection }) {
  const { conflicts, attached, partitioning, tenant } = definition;
  return (
    <Facts
      of={{
        Vectors: <code>{typeText(definition)}</code>,
        Distance: definition.dimension > 0 ? definition.metric : undefined,
        Columns:
          [attached?.embedding, attached?.metadata, attached?.updatedAt].filter(Boolean).join(', ') ||
          undefined,
        Tenant:
          tenant && ('field' in tenant ? `In the field ${tenant.field}` : `In the column ${tenant.column}`),
        Partitioning: partitioning
          ? `By range, split at ${partitioning.splitPoints.slice(0, 20).join(', ')}`
          : 'By hash',
        Writes: definition.readOnly
          ? 'Refused: the collection is read-only'
          : writesLabels[definition.writes],
        Coordinator: definition.coordinator && coordinatorLabels[definition.coordinator],
        Consistency: definition.consistency ?? 'The default of the gateway',
        Copies: definition.copies,
        Zones: definition.zones,
        Conflicts: strategyLabels[conflicts.strategy],
        'CRDT fields':
          conflicts.crdt &&
          Object.entries(conflicts.crdt)
            .map(([field, type]) => `${field} (${type})`)
            .join(', '),
        Counters: conflicts.counters?.join(', '),
        'Concurrent updates': conflicts.merge && mergeLabels[conflicts.merge],
        'Columns that change as one': groupsText(conflicts.together),
        Resolver: conflicts.resolver,
        Created: <Ago time={createdAt} />,
      }}
    />
  );
}

/** The placement column draws one cell per shard. With more shards it is hidden, as the cells would be too narrow. */
const cellsMax = 128;

const roleOf = ({ primary, replicas, next }: Shard, node: string): string =>
  primary === node
    ? 'primary'
    : replicas.includes(node)
      ? 'replica'
      : next?.includes(node)
        ? 'arriving'
        : 'absent';

const idsText = (shards: readonly Shard[]): string => shards.map(({ id }) => id).join(', ');

function Shards({ name }: { readonly name: string }) {
  const loaded = useLoad((options) => client.cluster.shards(name, options), [], { everyMs: 15_000 });
  const shards = loaded.data ?? [];
  const nodes = [...new Set(shards.flatMap(({ replicas, next = [] }) => [...replicas, ...next]))].toSorted();
  const held = (node: string): Shard[] => shards.filter(({ replicas }) => replicas.includes(node));
  const sum = (node: string, field: 'rows' | 'bytes'): number | null =>
    held(node).some((shard) => shard[field] === null)
      ? null
      : held(node).reduce((all, shard) => all + shard[field]!, 0);
  const columns: (Column<string> | false)[] = [
    { title: 'Node', cell: (node) => <strong>{node}</strong> },
    shards.length <= cellsMax && {
      title: 'Placement',
      wide: true,
      cell: (node) => (
        <div class="shard-cells" role="img" aria-label={`Shards ${idsText(held(node))}`}>
          {shards.map((shard) => (
            <span
              key={shard.id}
              class={roleOf(shard, node)}
              title={`Shard ${shard.id}: ${roleOf(shard, node)}, ${countText(shard.rows)} rows`}
            />
          ))}
        </div>
      ),
    },
    { title: 'Shards', kind: 'number', cell: (node) => countText(held(node).length) },
    {
      title: 'Primary of',
      kind: 'number',
      cell: (node) => countText(shards.filter(({ primary }) => primary === node).length),
    },
    { title: 'Rows', kind: 'number', cell: (node) => countText(sum(node, 'rows')) },
    { title: 'Size', kind: 'number', wide: true, cell: (node) => bytesText(sum(node, 'bytes')) },
  ];
  const troubled = Map.groupBy(
    shards.filter(({ status }) => status !== 'active'),
    ({ status }) => status,
  );
  return (
    <Card
      flush
      title="Shards by node"
      description="A full cell is a primary, and a hollow one another replica."
    >
      {[...troubled].map(([status, group]) => (
        <Notice key={status} tone={status === 'moving' ? 'accent' : status === 'degraded' ? 'warn' : 'bad'}>
          {plural(group.length, 'shard is', 'shards are')} {status}.
        </Notice>
      ))}
      <Loaded of={loaded}>
        {() => <Table label="Shards by node" columns={columns} rows={nodes} keyOf={(node) => node} />}
      </Loaded>
    </Card>
  );
}

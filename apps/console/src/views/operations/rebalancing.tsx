/** Shard placement: the rebalancing plan, the shards that get the most requests, and moving a single shard. */
import { ArrowRight, Flame, Scale } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { RebalanceNode, RebalancePlan, Shard } from '#client/index.ts';
import { Button, Segments, Select } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { bytesText, compactText, countText, labelText, plural } from '../../parts/format.ts';
import { Meter } from '../../parts/job.tsx';
import { Badge, Card, Scroll } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useAction, useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';
import { OperationsPage, showJob, useCollections } from './common.tsx';

export const RebalancingView = () => (
  <OperationsPage
    title="Rebalancing"
    description="Spreads the shards of collections that not every node holds. Reads and writes go on meanwhile."
  >
    <Mode />
    {may('rebalance') && <Planning />}
    {may('listNodes') && <HotShards />}
    {may('listNodes') && <Shards />}
  </OperationsPage>
);

const modes = {
  off: 'Shards move only when you ask for it.',
  suggest: 'The leader reports an event when a rebalance would help. It moves nothing.',
  on: 'The leader starts a rebalance when one would help.',
  load: 'The leader starts a rebalance when one would help, and also moves hot shards off the busiest node.',
};

function Mode() {
  const load = useLoad((options) => client.cluster.rebalanceMode(options), [], { everyMs: 10_000 });
  const action = useAction(toast);
  const { mode, overridden } = load.data ?? {};
  const set = (to: keyof typeof modes | null): void =>
    void action.run(() => client.cluster.setRebalanceMode(to));
  const choice = may('setRebalanceMode') && mode && (
    <>
      {overridden && (
        <Button kind="ghost" small onClick={() => set(null)}>
          Use the setting
        </Button>
      )}
      <Segments
        label="Mode"
        value={mode}
        options={(['off', 'suggest', 'on', 'load'] as const).map((value) => ({
          value,
          label: labelText(value),
        }))}
        onChange={set}
      />
    </>
  );
  return (
    <Card>
      <div class="row spread">
        <div>
          <h2>Automatic rebalancing</h2>
          <Loaded of={load} lines={1}>
            {(now) => <p class="muted">{modes[now.mode]}</p>}
          </Loaded>
        </div>
        <div class="row">{choice}</div>
      </div>
    </Card>
  );
}

const measures = {
  count: { label: 'By number of shards', field: 'shards', text: countText },
  bytes: { label: 'By size', field: 'bytes', text: bytesText },
  load: { label: 'By requests', field: 'load', text: compactText },
} as const;

/** The rebalancing plan. It is computed only on request, because that reads every collection. */
function Planning() {
  const [by, setBy] = useState<RebalancePlan['by']>('count');
  const [plan, setPlan] = useState<RebalancePlan>();
  const options = (['count', 'bytes', 'load'] as const).map((value) => ({
    value,
    label: measures[value].label,
  }));
  const actions = (
    <>
      <Select label="Measure" hideLabel value={by} options={options} onChange={setBy} />
      <Button onClick={() => client.cluster.planRebalance({ by }, { deadlineMs: 300_000 }).then(setPlan)}>
        Make a plan
      </Button>
    </>
  );
  return (
    <Card flush title="Plan" description="Nothing moves until you run it." actions={actions}>
      {plan ? (
        <Plan plan={plan} onStarted={() => setPlan(undefined)} />
      ) : (
        <Empty icon={Scale} title="No plan yet">
          A plan shows which shards would move, why, and what each node would hold afterwards.
        </Empty>
      )}
    </Card>
  );
}

function Plan({ plan, onStarted }: { readonly plan: RebalancePlan; readonly onStarted: () => void }) {
  const { by, summary, steps, notes } = plan;
  const ask = (): void =>
    confirm({
      title: 'Run the rebalance?',
      text: `It will ${summary}. The plan is made again first, and may differ if the cluster has changed.`,
      action: 'Rebalance',
      run: () => client.cluster.rebalance({ by }, { deadlineMs: 300_000 }).then(showJob).then(onStarted),
    });
  const run = steps.length > 0 && (
    <Button kind="primary" onClick={ask}>
      Run the plan
    </Button>
  );
  return (
    <>
      <Notice
        tone={run ? 'accent' : 'good'}
        role="status"
        title={summary.replace(/^./, (first) => first.toUpperCase())}
        actions={run}
      >
        {notes.length > 0 && (
          <details>
            <summary>{plural(notes.length, 'note')} on what stays as it is</summary>
            {notes.map((note) => (
              <p key={note}>{note}</p>
            ))}
          </details>
        )}
      </Notice>
      <Holdings plan={plan} />
      {steps.length > 0 && (
        <Scroll label="All steps" class="bounded">
          <Table
            label="Steps"
            rows={steps}
            keyOf={(step) => steps.indexOf(step)}
            columns={[
              { title: 'Shard', cell: ({ collection, shard }) => `${collection} / ${shard}` },
              {
                title: 'Step',
                cell: ({ kind, from, to }) => `${kind === 'move' ? 'Move' : 'Primary'} ${from} → ${to}`,
              },
              { title: 'Rows', kind: 'number', wide: true, cell: ({ rows }) => countText(rows) },
              { title: 'Size', kind: 'number', cell: ({ bytes }) => bytesText(bytes) },
              { title: 'Reason', wide: true, cell: ({ reason }) => <span class="muted">{reason}</span> },
            ]}
          />
        </Scroll>
      )}
    </>
  );
}

function Holdings({ plan: { by, nodes } }: { readonly plan: RebalancePlan }) {
  const { field, text } = measures[by];
  const most = Math.max(1, ...nodes.flatMap(({ before, after }) => [before[field], after[field]]));
  const bar = (title: string, when: 'before' | 'after'): Column<RebalanceNode> => ({
    title,
    cell: (node) => (
      <div class="before-after">
        <Meter
          label={`${node.name} ${when}`}
          share={node[when][field] / most}
          tone={when === 'before' ? 'neutral' : 'accent'}
        />
        {text(node[when][field])}
      </div>
    ),
  });
  return (
    <Table
      label="What each node holds"
      rows={nodes}
      keyOf={({ name }) => name}
      columns={[
        {
          title: 'Node',
          cell: ({ name, state }) => <strong>{state === 'up' ? name : `${name} (${state})`}</strong>,
        },
        { title: 'Zone', wide: true, cell: ({ zone }) => zone },
        bar('Now', 'before'),
        bar('Afterwards', 'after'),
        { title: 'Its share', kind: 'number', wide: true, cell: ({ share }) => text(share) },
      ]}
    />
  );
}

function HotShards() {
  const load = useLoad((options) => client.cluster.hotShards(options), [], { everyMs: 30_000 });
  const none = (
    <p class="bar muted">
      <Flame /> No shard is hot.
    </p>
  );
  return (
    <Card flush title="Hot shards" description="They get at least twice the requests of the other shards.">
      <Loaded of={load} lines={1}>
        {(shards) => <ShardTable label="Hot shards" shards={shards} empty={none} />}
      </Loaded>
    </Card>
  );
}

function Shards() {
  const collections = useCollections();
  const [chosen, choose] = useState<string>();
  const name =
    chosen ?? (collections.find(({ definition }) => definition.replicationFactor) ?? collections[0])?.name;
  const polling = { everyMs: 10_000, when: name !== undefined };
  const load = useLoad((options) => client.cluster.shards(name!, options), [name], polling);
  if (name === undefined) return null;
  const names = collections.map((collection) => collection.name);
  const choice = <Select label="Collection" hideLabel value={name} options={names} onChange={choose} />;
  return (
    <Card flush title="Shards" description="The primary is the first replica." actions={choice}>
      <Loaded of={load}>
        {(shards) => (
          <ShardTable label="Shards" shards={shards.map((shard) => ({ ...shard, collection: name }))} />
        )}
      </Loaded>
    </Card>
  );
}

type NamedShard = Shard & { readonly collection: string };
const shardTones = { active: 'good', moving: 'accent', degraded: 'warn', unavailable: 'bad' } as const;

interface ShardTableProps {
  readonly label: string;
  readonly shards: readonly NamedShard[];
  readonly empty?: object;
}

function ShardTable({ label, shards, empty }: ShardTableProps) {
  const when = may('moveShard') && shards.length > 0;
  const nodes =
    useLoad((options) => client.cluster.nodes(options), [], { when }).data?.map(({ id }) => id) ?? [];
  const [moved, move] = useState<NamedShard>();
  const targetsOf = ({ replicas }: Shard) => nodes.filter((node) => !replicas.includes(node));
  const number = (
    title: string,
    of: (shard: Shard) => number | null,
    text = compactText,
  ): Column<NamedShard> => ({
    title,
    kind: 'number',
    wide: true,
    cell: (shard) => text(of(shard)),
    sortBy: (shard) => of(shard) ?? 0,
  });
  const button = (shard: NamedShard) =>
    targetsOf(shard).length > 0 && (
      <Button small icon={ArrowRight} label={`Move shard ${shard.id}`} onClick={() => move(shard)}>
        Move
      </Button>
    );
  return (
    <Scroll label={`All of ${label}`} class="bounded">
      <Table
        label={label}
        rows={shards}
        keyOf={({ collection, id }) => `${collection} ${id}`}
        empty={empty}
        columns={[
          { title: 'Shard', cell: ({ collection, id }) => `${collection} / ${id}` },
          {
            title: 'Replicas',
            cell: ({ replicas, next }) => `${replicas.join(', ')}${next ? ` → ${next.join(', ')}` : ''}`,
          },
          {
            title: 'Status',
            wide: true,
            cell: ({ status }) => (
              <Badge dot tone={shardTones[status]}>
                {labelText(status)}
              </Badge>
            ),
          },
          number('Rows', ({ rows }) => rows, countText),
          number('Size', ({ bytes }) => bytes, bytesText),
          number('Writes/s', ({ writesPerSecond }) => writesPerSecond),
          number('Reads/s', ({ readsPerSecond }) => readsPerSecond),
          when && { title: 'Actions', kind: 'actions', cell: button },
        ]}
      />
      {moved && <Move shard={moved} targets={targetsOf(moved)} onClose={() => move(undefined)} />}
    </Scroll>
  );
}

function Move({
  shard,
  targets,
  onClose,
}: {
  shard: NamedShard;
  targets: readonly string[];
  onClose: () => void;
}) {
  const [from, setFrom] = useState(shard.replicas[0]!);
  const [to, setTo] = useState(targets[0]!);
  const run = () => client.cluster.moveShard(shard.collection, shard.id, { from, to }).then(showJob);
  return (
    <Dialog
      title={`Move shard ${shard.id} of ${shard.collection}`}
      description="The new node copies the rows. The old one deletes them when the copy is complete."
      onClose={onClose}
      submit={{ label: 'Move the shard', run }}
    >
      <div class="columns fields">
        <Select label="From" value={from} options={shard.replicas} onChange={setFrom} />
        <Select label="To" value={to} options={targets} onChange={setTo} />
      </div>
    </Dialog>
  );
}

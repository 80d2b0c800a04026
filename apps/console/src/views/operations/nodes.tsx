/** The nodes and witnesses, the leader of the cluster, and how fast the nodes replicate. */
import { Compass, Play, Plus, Scaling, CircleStop, Stethoscope } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { CallOptions, EmbeddedNode, Throttle } from '#client/index.ts';
import { Button, Field } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Loaded } from '../../parts/feedback.tsx';
import { bytesText, countText, dash, durationText, labelText } from '../../parts/format.ts';
import { Ago, Badge, Card, Facts, type Tone } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';
import { beginTour, mayTour, useEmbedded } from '../tour/progress.ts';
import { OperationsPage, showJob } from './common.tsx';
import { AddNode, ManageNode, Resize, transferLeader, type Member } from './node-changes.tsx';

async function loadMembers(options: CallOptions) {
  const [{ nodes, ...leading }, measured, { writer }] = await Promise.all([
    client.cluster.topology(options),
    client.cluster.nodes(options),
    client.cluster.health(options),
  ]);
  const members = nodes.map((node): Member => {
    const { status = node.reachable ? 'alive' : 'down', ...rest } =
      measured.find(({ id }) => id === node.name) ?? {};
    return {
      ...rest,
      ...node,
      status,
      leads: node.name === leading.leader,
      writes: node.name === writer?.node && writer.open,
    };
  });
  return { ...leading, members };
}

export function NodesView() {
  const load = useLoad(loadMembers, [], { everyMs: 2000 });
  const embedded = useEmbedded(3000).data;
  const [isAdding, setAdding] = useState(false);
  const [isResizing, setResizing] = useState(false);
  const actions = may('addReplica') && (
    <>
      {mayTour(embedded) && (
        <Button kind="ghost" icon={Compass} onClick={beginTour}>
          Take the tour
        </Button>
      )}
      <Button icon={Stethoscope} onClick={() => client.replication.preflight().then(showJob)}>
        Check databases
      </Button>
      <Button icon={Scaling} onClick={() => setResizing(true)}>
        Resize
      </Button>
      <Button kind="primary" icon={Plus} onClick={() => setAdding(true)}>
        Add node
      </Button>
    </>
  );
  return (
    <OperationsPage title="Nodes" description="Each node is a Postgres database." actions={actions}>
      <Card flush>
        <Loaded of={load}>{({ members }) => <Members members={members} embedded={embedded ?? []} />}</Loaded>
      </Card>
      <div class="columns">
        <Decisions of={load.data} />
        <Bandwidth />
      </div>
      {isAdding && <AddNode onClose={() => setAdding(false)} />}
      {isResizing && <Resize members={load.data?.members ?? []} onClose={() => setResizing(false)} />}
    </OperationsPage>
  );
}

const tones: Readonly<Record<Member['status'], Tone>> = {
  alive: 'good',
  degraded: 'warn',
  suspect: 'warn',
  down: 'bad',
  returning: 'accent',
  joining: 'accent',
  leaving: 'neutral',
};

function Members({ members, embedded }: { members: readonly Member[]; embedded: readonly EmbeddedNode[] }) {
  const [managedName, manage] = useState<string>();
  const managed = members.find(({ name }) => name === managedName);
  const stateOf = (member: Member) => embedded.find(({ name }) => name === member.name)?.state;
  const actions = (member: Member) => (
    <div class="row">
      <Power name={member.name} state={stateOf(member)} />
      <Button small label={`Manage ${member.name}`} onClick={() => manage(member.name)}>
        Manage
      </Button>
    </div>
  );
  const status = (member: Member) => (
    <Badge dot tone={stateOf(member) === 'stopped' ? 'bad' : tones[member.status]}>
      {stateOf(member) === 'stopped' ? 'Stopped' : labelText(member.status)}
    </Badge>
  );
  return (
    <>
      <Table
        label="Nodes"
        rows={members}
        keyOf={({ name }) => name}
        columns={[
          {
            title: 'Node',
            cell: ({ name, leads, writes }) => (
              <div class="row">
                <strong>{name}</strong> {leads && <Badge tone="accent">Leader</Badge>}
                {writes && <Badge tone="accent">Writer</Badge>}
              </div>
            ),
          },
          { title: 'Status', cell: status },
          { title: 'Zone', wide: true, cell: ({ zone }) => zone },
          { title: 'Role', wide: true, cell: ({ role }) => labelText(role) },
          { title: 'Peers', wide: true, kind: 'number', cell: ({ peers }) => countText(peers.length) },
          { title: 'Shards', wide: true, kind: 'number', cell: ({ shards }) => countText(shards) },
          { title: 'Primary of', wide: true, kind: 'number', cell: ({ primaryOf }) => countText(primaryOf) },
          { title: 'Lag', wide: true, kind: 'number', cell: ({ lagMs }) => durationText(lagMs) },
          may('removeReplica') && { title: 'Actions', kind: 'actions', cell: actions },
        ]}
      />
      {managed && <ManageNode member={managed} onClose={() => manage(undefined)} />}
    </>
  );
}

/** The button that starts or stops an embedded node. Other nodes have no `state`, and get no button. */
function Power({
  name,
  state,
}: {
  readonly name: string;
  readonly state: EmbeddedNode['state'] | undefined;
}) {
  if (state === undefined) return null;
  const stop = (): void =>
    confirm({
      title: `Stop ${name}?`,
      text: 'Its Postgres shuts down and keeps its data. The other nodes go on, and it catches up when you start it.',
      action: 'Stop the node',
      run: () => client.embedded.stop(name),
    });
  const [word, icon, onClick] =
    state === 'stopped' ? ['Start', Play, () => client.embedded.start(name)] : ['Stop', CircleStop, stop];
  return (
    <Button small kind="ghost" icon={icon} label={`${word} ${name}`} onClick={onClick}>
      {word}
    </Button>
  );
}

const resume = (): void =>
  confirm({
    title: 'Resume without the missing voters?',
    text:
      'After a restart, a voter waits for the others to tell it what it may have lost. If you resume, it takes ' +
      'part without those that do not answer, and all leases end.',
    action: 'Resume',
    danger: true,
    run: async () => {
      const { resumed } = await client.cluster.resumeVoters();
      toast(resumed.length === 0 ? 'No voter was waiting.' : `Resumed: ${resumed.join(', ')}.`);
    },
  });

function Decisions({ of }: { readonly of: Awaited<ReturnType<typeof loadMembers>> | undefined }) {
  const voters = of?.members.filter(({ votes }) => votes) ?? [];
  const actions = may('transferLeader') && (
    <>
      <Button small onClick={resume}>
        Resume voters
      </Button>
      <Button small onClick={() => transferLeader()}>
        Transfer leadership
      </Button>
    </>
  );
  return (
    <Card title="Decisions" description="A majority of the voters decides on nodes, shards and leases.">
      <Facts
        of={{
          Leader: of ? (of.leader ?? <Badge tone="warn">None</Badge>) : dash,
          Elected: <Ago time={of?.since} />,
          Term: countText(of?.term),
          Voters: of ? `${voters.filter(({ served }) => served).length} of ${voters.length} take part` : dash,
        }}
      />
      {actions && <div class="row">{actions}</div>}
    </Card>
  );
}

const rateText = (bytes: number | null): string => (bytes === null ? 'No limit' : `${bytesText(bytes)}/s`);

function Bandwidth() {
  const load = useLoad((options) => client.replication.throttle(options), [], { everyMs: 10_000 });
  const [edited, edit] = useState<Throttle>();
  const change = may('setThrottle') && (
    <Button small disabled={load.data === undefined} onClick={() => edit(load.data)}>
      Change limits
    </Button>
  );
  return (
    <Card title="Bandwidth" description="An edge carries the changes of one node to another.">
      <Loaded of={load} lines={2}>
        {({ bytesPerSecond, totalBytesPerSecond }) => (
          <Facts
            of={{ 'Each edge': rateText(bytesPerSecond), 'Into one node': rateText(totalBytesPerSecond) }}
          />
        )}
      </Loaded>
      {change && <div class="row">{change}</div>}
      {edited && <Limits limits={edited} onClose={() => edit(undefined)} />}
    </Card>
  );
}

function Limits({ limits, onClose }: { readonly limits: Throttle; readonly onClose: () => void }) {
  const shown = (bytes: number | null): string => (bytes === null ? '' : String(bytes / 1e6));
  const sent = (text: string): number | null => (text === '' ? null : Math.round(Number(text) * 1e6));
  const [each, setEach] = useState(shown(limits.bytesPerSecond));
  const [total, setTotal] = useState(shown(limits.totalBytesPerSecond));
  const run = () =>
    client.replication.setThrottle(
      { bytesPerSecond: sent(each), totalBytesPerSecond: sent(total) },
      { ifMatch: limits.revision },
    );
  return (
    <Dialog title="Bandwidth limits" onClose={onClose} submit={{ label: 'Save', run }}>
      <Field
        type="number"
        label="Each edge, in MB/s"
        placeholder="No limit"
        value={each}
        onChange={setEach}
      />
      <Field
        type="number"
        label="Into one node, in MB/s"
        placeholder="No limit"
        value={total}
        onChange={setTotal}
      />
    </Dialog>
  );
}

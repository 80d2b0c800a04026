/** The dialogs that add a node, and that change or remove one. */
import { useState } from 'preact/hooks';
import { PgquorumError, type Node, type TopologyNode } from '#client/index.ts';
import { Button, Checkbox, Field, Select } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { ErrorNotice, Loaded } from '../../parts/feedback.tsx';
import { labelText } from '../../parts/format.ts';
import { hasEnded, useJob } from '../../parts/job.tsx';
import { toast } from '../../parts/toast.tsx';
import { useAction } from '../../state/load.ts';
import { client } from '../../state/session.ts';
import { CancelButton, mayCancel, showJob } from './common.tsx';
import { JobReport } from './reports.tsx';

/** A node or a witness. The optional fields are missing for a witness, which holds no rows. */
export interface Member
  extends TopologyNode, Pick<Node, 'status'>, Partial<Pick<Node, 'shards' | 'primaryOf'>> {
  readonly leads: boolean;
  readonly writes: boolean;
}

const roles = {
  voter: 'It takes writes, counts for their levels, and votes on decisions.',
  learner: 'It only serves reads, and no write waits for it. For a node that is far away.',
  witness: 'It votes, and holds no rows. For a third vote beside two nodes.',
};

/** The dialog stays open until the node has joined, so that the user can correct a problem and try again. */
export function AddNode({ onClose }: { readonly onClose: () => void }) {
  const [name, setName] = useState('');
  const [zone, setZone] = useState('');
  const [url, setUrl] = useState('');
  const [role, setRole] = useState<Member['role']>('voter');
  const [sequences, allowSequences] = useState(false);
  const [jobId, setJobId] = useState<string>();
  const joined = (): void => {
    toast(`${name} has joined the cluster.`);
    onClose();
  };
  const job = useJob(jobId, ({ state }) => state === 'done' && joined());
  const run = async (): Promise<false> => {
    const address = { name, url: url.trim(), zone: zone || undefined };
    const node = { ...address, allow: { sequences } };
    setJobId(undefined);
    if (role === 'witness') await client.cluster.addWitness(address).then(joined);
    else if (role === 'voter') setJobId((await client.replication.addReplica(node)).job.id);
    else setJobId((await client.cluster.addLearner(node)).job.id);
    return false;
  };
  const isRunning = jobId !== undefined && !(job.data && hasEnded(job.data));
  return (
    <Dialog
      title="Add a node"
      description="pgquorum checks the database first, and then copies the rows while everybody goes on writing."
      onClose={onClose}
      actions={job.data && mayCancel(job.data) && <CancelButton job={job.data} />}
      submit={{ label: 'Check and add', run, disabled: isRunning }}
    >
      <div class="columns fields">
        <Field label="Name" required value={name} onChange={setName} placeholder="n4" />
        <Field label="Zone" value={zone} onChange={setZone} placeholder="default" />
      </div>
      <Field
        label="Postgres URL"
        type="password"
        required
        placeholder="postgres://pgquorum:password@host:5432/database"
        hint="The password is not stored. It must be that of a listed node, or be in a file of every process."
        value={url}
        onChange={setUrl}
      />
      <Select label="Role" hint={roles[role]} value={role} options={roleOptions} onChange={setRole} />
      {job.data?.error?.detail.includes('sequence') && (
        <Checkbox
          label="Allow sequences whose numbers may collide"
          checked={sequences}
          onChange={allowSequences}
        />
      )}
      {jobId !== undefined && <Loaded of={job}>{(shown) => <JobReport job={shown} />}</Loaded>}
    </Dialog>
  );
}

const askToShrink = (names: readonly string[]): void =>
  confirm({
    title: `Remove ${names.join(', ')}?`,
    text: 'Their shards and changes go to the other nodes. Their tables are no longer replicated.',
    action: 'Remove the nodes',
    typed: names[0]!,
    run: () => client.replication.resize({ remove: names }).then(showJob),
  });

/** The dialog that adds or removes several nodes at once, with one plan for moving the shards. */
export function Resize({ members, onClose }: { members: readonly Member[]; onClose: () => void }) {
  const [joining, setJoining] = useState<readonly { name: string; zone: string; url: string }[]>([]);
  const [leaving, setLeaving] = useState<readonly string[]>([]);
  const field = (at: number, key: 'name' | 'zone' | 'url') => ({
    value: joining[at]![key],
    onChange: (value: string) => setJoining(joining.with(at, { ...joining[at]!, [key]: value })),
  });
  const add = joining.map(({ name, zone, url }) => ({ name, url: url.trim(), zone: zone || undefined }));
  const run = () =>
    add.length > 0 ? client.replication.resize({ add }).then(showJob) : askToShrink(leaving);
  const names = members.flatMap(({ name, role }) => (role === 'witness' ? [] : name));
  return (
    <Dialog
      wide
      title="Resize the cluster"
      description="Add several nodes, or remove several. The shards move once, while everybody goes on writing."
      onClose={onClose}
      submit={{ label: 'Resize', run, disabled: joining.length + leaving.length === 0 }}
    >
      {joining.map((_, at) => (
        <div key={at} class="columns three">
          <Field label={`Name ${at + 1}`} required {...field(at, 'name')} />
          <Field label={`Zone ${at + 1}`} placeholder="default" {...field(at, 'zone')} />
          <Field label={`Postgres URL ${at + 1}`} type="password" required {...field(at, 'url')} />
        </div>
      ))}
      <div class="row">
        <Button
          small
          disabled={leaving.length > 0}
          onClick={() => setJoining([...joining, { name: '', zone: '', url: '' }])}
        >
          Add a database
        </Button>
        {joining.length > 0 && (
          <Button small kind="ghost" onClick={() => setJoining(joining.slice(0, -1))}>
            Leave out the last
          </Button>
        )}
      </div>
      {joining.length === 0 && (
        <div class="columns three">
          {names.map((name) => (
            <Checkbox
              key={name}
              label={`Remove ${name}`}
              checked={leaving.includes(name)}
              onChange={(isOn) =>
                setLeaving(isOn ? [...leaving, name] : leaving.filter((otherName) => otherName !== name))
              }
            />
          ))}
        </div>
      )}
    </Dialog>
  );
}

const roleOptions = (['voter', 'learner', 'witness'] as const).map((value) => ({
  value,
  label: labelText(value),
}));

export async function transferLeader(to?: string): Promise<void> {
  toast(`${(await client.cluster.transferLeader({ to })).leader} leads now.`);
}

interface Change {
  readonly label: string;
  readonly text: string;
  readonly run: () => unknown;
  readonly danger?: boolean;
}

function changesOf({ name, role, leads, writes, votes, reachable, takesShards }: Member): (Change | false)[] {
  const hasRows = role !== 'witness';
  return [
    hasRows && {
      label: 'Sync',
      text: 'Copies the state of every key from the other nodes. Nothing is lost.',
      run: () => client.replication.syncReplica(name).then(showJob),
    },
    role === 'voter' &&
      !takesShards && {
        label: 'Give shards',
        text: 'It joins a replica set, and gets its share of the shards.',
        run: () => client.replication.resize({ giveShards: [name] }).then(showJob),
      },
    votes &&
      !leads && {
        label: 'Make leader',
        text: 'It then leads the decisions.',
        run: () => transferLeader(name),
      },
    role === 'voter' &&
      reachable &&
      !writes && {
        label: 'Make writer',
        text: 'Sessions of the SQL port end, and new ones go to this node.',
        run: () => client.cluster.moveWriter({ to: name }).then(() => toast(`${name} is the writer now.`)),
      },
    role === 'voter' && {
      label: 'Make learner',
      text: 'It hands over its shards and its last writes, and then only serves reads.',
      run: () => client.cluster.addLearner({ name }).then(showJob),
    },
    role === 'learner' && {
      label: 'Make voter',
      text: 'It catches up, and then takes writes and counts for their levels.',
      run: () => client.cluster.removeLearner(name).then(showJob),
    },
    {
      label: 'Remove',
      text: hasRows ? 'It first hands all its changes to the other nodes.' : 'The cluster loses its vote.',
      danger: true,
      run: () => askToRemove(name, hasRows),
    },
    hasRows &&
      !reachable && {
        label: 'Remove as lost',
        text: 'For a node that will never return.',
        danger: true,
        run: () => askToGiveUp(name),
      },
  ];
}

export function ManageNode({ member, onClose }: { readonly member: Member; readonly onClose: () => void }) {
  const action = useAction();
  const [chosen, choose] = useState<string>();
  const perform = ({ label, run }: Change): void =>
    void action.run(async () => {
      choose(label);
      await run();
      onClose();
    });
  return (
    <Dialog
      title={`Node ${member.name}`}
      description={`In zone ${member.zone}. ${roles[member.role]}`}
      onClose={onClose}
    >
      <ul class="entries">
        {changesOf(member)
          .filter((change) => change !== false)
          .map((change) => (
            <li key={change.label}>
              <span class="muted">{change.text}</span>
              <Button small busy={action.isBusy && chosen === change.label} onClick={() => perform(change)}>
                <span class={change.danger ? 'bad' : undefined}>{change.label}</span>
              </Button>
            </li>
          ))}
      </ul>
      <ErrorNotice error={action.error} />
    </Dialog>
  );
}

const askToRemove = (name: string, hasRows: boolean): void =>
  confirm({
    title: `Remove ${name}?`,
    text: hasRows
      ? 'Its shards and changes go to the other nodes. Its tables stay in its database, and are no longer replicated.'
      : 'The witness no longer votes. The cluster may then survive fewer failures.',
    action: 'Remove the node',
    typed: name,
    run: () =>
      hasRows ? client.replication.removeReplica(name).then(showJob) : client.cluster.removeWitness(name),
  });

/**
 * Confirms the removal of a lost node. If a server still answers at the node's address, asks the user again and shows
 * what that server answered.
 */
const askToGiveUp = (name: string, answered?: PgquorumError): void =>
  confirm({
    title: answered ? `Is the data of ${name} really gone?` : `Remove ${name} as lost?`,
    text:
      `${answered ? `Something answers at its address: ${answered.detail}. ` : ''}Writes that no other node has ` +
      'received are lost with it. It can never return, and its name cannot be used again.',
    action: 'Remove as lost',
    typed: name,
    run: async () => {
      const despite = answered?.body['answer'] as string | undefined;
      try {
        showJob(await client.replication.removeReplica(name, { lost: true, despite }));
      } catch (cause) {
        if (!(cause instanceof PgquorumError) || cause.code !== 'node_answers') throw cause;
        askToGiveUp(name, cause);
      }
    },
  });

/** The problems in the health report, each with its next step as a button and as a command. */
import { X } from 'lucide-preact';
import type { ComponentChild } from 'preact';
import { useState } from 'preact/hooks';
import { routes } from '#client/calls.ts';
import type { HealthAction, HealthProblem, StartedJob } from '#client/index.ts';
import { requestTo, Transport } from '#client/transport.ts';
import { Command } from '../../parts/code.tsx';
import { Button } from '../../parts/controls.tsx';
import { confirm } from '../../parts/dialog.tsx';
import { labelText } from '../../parts/format.ts';
import { FollowJob } from '../../parts/job.tsx';
import { Ago, Badge, Card, Facts } from '../../parts/layout.tsx';
import { toast } from '../../parts/toast.tsx';
import { href } from '../../state/route.ts';
import { fetchWithKey, gatewayUrl, may, type OperationId } from '../../state/session.ts';

interface Started {
  readonly id: string;
  readonly label: string;
}

type OnStart = (job: Started) => void;

/**
 * Lists the problems. A repair job that was started from this list stays visible after the problem is solved, until the
 * user dismisses the job.
 */
export function Problems({ problems }: { readonly problems: readonly HealthProblem[] }) {
  const [jobs, setJobs] = useState<readonly Started[]>([]);
  if (problems.length === 0 && jobs.length === 0) return null;
  const keys = problems.map(({ code, node, origin, collection }) => [code, node, origin, collection].join());
  return (
    <Card
      title={problems.length > 0 ? 'Problems' : 'Repairs'}
      description={problems.length > 1 && 'Begin with the first: it may cause the others.'}
      flush
    >
      {jobs.map(({ id, label }) => (
        <div key={id} class="bar">
          <div class="grow">
            <FollowJob id={id} label={label} />
          </div>
          <Button small href={href(['jobs'], { job: id })}>
            Details
          </Button>
          <Button
            small
            kind="ghost"
            icon={X}
            label="Dismiss"
            onClick={() => setJobs(jobs.filter((job) => job.id !== id))}
          />
        </div>
      ))}
      <ol class="problems">
        {problems.map((problem, at) => (
          <Problem
            key={`${keys[at]} ${at - keys.indexOf(keys[at]!)}`}
            problem={problem}
            onStart={(job) => setJobs((before) => [...before, job])}
          />
        ))}
      </ol>
    </Card>
  );
}

const grave: readonly HealthProblem['code'][] = [
  'no_writable_node',
  'node_unreachable',
  'too_few_voters',
  'kafka_unavailable',
];

/** Formats the commands in a sentence as code. */
function withCommands(text: string, [action, ...others]: readonly HealthAction[]): ComponentChild[] {
  if (action === undefined) return [text];
  return text
    .split(action.command)
    .flatMap((piece, at) => [at > 0 && <code>{action.command}</code>, ...withCommands(piece, others)]);
}

function Problem({ problem, onStart }: { readonly problem: HealthProblem; readonly onStart: OnStart }) {
  const { code, what, since, why, next, actions } = problem;
  const [first, ...effects] = what.split('; ');
  return (
    <li>
      <div class="stack tight">
        <h3>
          <Badge dot tone={grave.includes(code) ? 'bad' : 'warn'}>
            {labelText(code)}
          </Badge>{' '}
          {first}
        </h3>
        <Facts
          of={{
            Since: <Ago time={since} />,
            Also: effects.join('; ') || undefined,
            Cause: why,
            Next: withCommands(next, actions),
          }}
        />
      </div>
      <div class="steps">
        {actions.map((action) => (
          <div key={action.command}>
            <Command text={action.command} />
            <ActionButton action={action} problem={problem} onStart={onStart} />
          </div>
        ))}
      </div>
    </li>
  );
}

type Input = Readonly<Record<string, string>>;

/**
 * For API operations that only read: the URL of the console view that shows the same data. The button of such an action
 * links to that view.
 */
const places: Partial<Record<OperationId, (input: Input) => string>> = {
  getLag: () => href(['overview'], { form: 'table' }),
  getWriter: () => href(['nodes']),
  getLeader: () => href(['nodes']),
  getThrottle: () => href(['nodes']),
  getJob: ({ id }) => href(['jobs'], { job: id }),
  getBackupSchedule: () => href(['backups']),
  getCollection: ({ name }) => href(['collections', name!]),
  listTableTopics: () => href(['collections']),
  listWriters: () => href(['leases']),
  listConflicts: ({ collection }) => href(['conflicts'], { collection, state: 'all' }),
  getClash: () => href(['clashes']),
  listLateTransactions: () => href(['late']),
  listDeadLetters: () => href(['dead-letters']),
  listTransactions: () => href(['transactions']),
};

const transport = new Transport({ url: gatewayUrl, fetch: fetchWithKey });

/** Calls an operation. Fields that are not path parameters go into the body of a POST, or else into the query. */
function call(operation: OperationId, input: Input): Promise<Partial<StartedJob> | undefined> {
  const route = routes[operation];
  const fields = Object.entries(input).filter(([name]) => !route.path.includes(`{${name}}`));
  const rest =
    fields.length === 0 ? {} : { [route.method === 'POST' ? 'body' : 'query']: Object.fromEntries(fields) };
  return transport.json(requestTo(route, input, rest));
}

/** The button for an action. There is none if the action has no API operation, or if the API key may not call it. */
function ActionButton(props: { action: HealthAction; problem: HealthProblem; onStart: OnStart }) {
  const { label, command, destroys } = props.action;
  const operation = props.action.operation as OperationId | undefined;
  const input = (props.action.input ?? {}) as Input;
  if (operation === undefined || !may(operation, props.problem.collection)) return null;
  const place = places[operation]?.(input);
  if (place !== undefined) return <Button href={place}>{label}</Button>;
  const reads = routes[operation].method === 'GET';
  const run = async (): Promise<void> => {
    const answer = await call(operation, input);
    if (answer?.job !== undefined) props.onStart({ id: answer.job.id, label });
    else if (!reads) toast(`Done: ${command}`);
  };
  const ask = (): void =>
    confirm({
      title: `${label}?`,
      text: `This can lose data, and cannot be undone. Health says: ${props.problem.next}.`,
      action: label,
      danger: true,
      typed: input['node'] ?? input['name'] ?? input['collection'],
      run,
    });
  return (
    <Button kind={reads || destroys ? 'default' : 'primary'} onClick={destroys ? ask : run}>
      {destroys ? <span class="bad">{label}…</span> : label}
    </Button>
  );
}

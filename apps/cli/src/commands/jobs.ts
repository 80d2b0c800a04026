/** The commands that show what the cluster is doing: its jobs and its events. */
import type { EventType, Job } from '../../../../libs/client/index.ts';
import { command, group } from '#host/cli/command.ts';
import { choice, integer, pageOptions, repeated, text } from '#host/cli/options.ts';
import { agoText, dim, fieldsText, oneLine, progressText, stateText } from '#host/cli/text.ts';

const list = command({
  use: 'list',
  about: 'List the jobs, newest first',
  options: {
    state: choice('Only in this state', ['waiting', 'running', 'done', 'failed', 'cancelled']),
    kind: text('kind', 'Only of this kind, such as verify'),
    ...pageOptions,
  },
  examples: ['pgquorum jobs', 'pgquorum jobs list --state failed'],
  run: async ({ state, kind, limit, cursor }, cli) =>
    cli.list(
      await cli.client.jobs.list({ state, kind, limit, cursor }),
      {
        ID: (job) => job.id,
        KIND: (job) => job.kind,
        STATE: (job) => stateText(job.state),
        STARTED: (job) => agoText(job.createdAt),
        PROGRESS: (job) => job.error?.detail ?? progressText(job.progress),
      },
      'no job',
    ),
});

const jobText = (job: Job): string =>
  fieldsText({
    job: `${job.id} on ${job.home}`,
    kind: job.kind,
    state: stateText(job.state),
    'cancel requested': job.cancelRequested,
    progress: progressText(job.progress),
    started: job.createdAt,
    updated: job.updatedAt,
    arguments: JSON.stringify(job.arguments),
    error: job.error && `${job.error.detail} (${job.error.code})`,
    result: JSON.stringify(job.result),
  });

const show = command({
  use: 'show <id>',
  about: 'Show a job, with its result or its error',
  examples: ['pgquorum jobs show $ID'],
  run: async ({ id }, cli) => {
    const job = await cli.client.jobs.get(id);
    cli.print(job, jobText(job));
  },
});

const wait = command({
  use: 'wait <id>',
  about: 'Show the progress of a job until it ends',
  details: 'The exit code is 1 if the job fails or is cancelled. Ctrl-C leaves the job running.',
  examples: ['pgquorum jobs wait $ID --timeout 10m'],
  run: async ({ id }, cli) => {
    const job = await cli.watch(id);
    cli.print(job, jobText(job));
  },
});

const cancel = command({
  use: 'cancel <id>',
  about: 'Cancel a job',
  examples: ['pgquorum jobs cancel $ID'],
  run: async ({ id }, cli) => {
    const answer = await cli.client.jobs.cancel(id);
    const { state } = answer.job;
    cli.print(
      answer,
      `job ${id} ${state === 'running' || state === 'waiting' ? 'is being cancelled' : `is ${state}`}`,
    );
  },
});

export const jobs = group('jobs', 'List, follow and cancel long work', [list, show, wait, cancel]);

export const events = command({
  use: 'events',
  about: 'Print the events of the cluster as they happen, until Ctrl-C',
  options: {
    type: repeated(text('type', 'Only of this type, such as conflict or leader')),
    after: text('id', 'Continue after this event of an earlier --json output'),
    limit: integer('End after so many events', 1),
  },
  examples: ['pgquorum events', 'pgquorum events --type conflict --json'],
  run: async ({ type: types, after, limit = Infinity }, cli) => {
    const { client, signal } = cli;
    // Checks first that the gateway answers, because the event stream would retry forever.
    await client.alive();
    cli.note('waiting for events');
    for await (const event of client.events({ types: types as EventType[] | undefined, after, signal })) {
      const { id: _, at, node, type, ...more } = event;
      const fields = Object.entries(more).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
      await cli.stream(event, () => oneLine(`${dim(at)}  ${node}  ${type}  ${fields.join(' ')}`));
      if (--limit === 0) return;
    }
    signal.throwIfAborted();
  },
});

/** For commands that work through a gateway: finds it, and follows the jobs that they start. */
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { dataFolderPaths } from '#embedded/data-folder.ts';
import {
  PgquorumClient,
  PgquorumError as ClientError,
  type Job,
  type StartedJob,
} from '../../../libs/client/index.ts';
import { readSettings } from './settings.ts';
import { readClusterFile } from './supervisor/cluster-file.ts';
import { progressText } from './text.ts';

/** PGQUORUM_URL, or the embedded cluster that is running, or a gateway on this machine that has these settings. */
function gatewayUrl({ url, dataDir, tlsCertFile, httpPort }: Settings): string {
  const local = `${tlsCertFile === undefined ? 'http' : 'https'}://127.0.0.1:${httpPort}`;
  return url ?? readClusterFile(dataFolderPaths(dataDir).clusterFile)?.http ?? local;
}

/** Runs `work` with a client. Prints an error of the gateway, and returns the exit code. */
export async function withGateway(work: (client: PgquorumClient) => Promise<number | void>): Promise<number> {
  const settings = readSettings();
  const url = gatewayUrl(settings);
  const { apiKey } = settings;
  try {
    return (await work(new PgquorumClient({ url, ...(apiKey === undefined ? {} : { apiKey }) }))) ?? 0;
  } catch (cause) {
    if (!(cause instanceof ClientError)) throw cause;
    if (cause.code === 'connection_failed')
      throw new PgquorumError(
        'settings_invalid',
        `no gateway answers at ${new URL(url).origin}: set PGQUORUM_URL, or run npm start first`,
      );
    const remedy = cause.status === 401 ? ': set PGQUORUM_API_KEY' : '';
    process.stderr.write(`pgquorum: ${cause.detail}${remedy}\n`);
    return 1;
  }
}

/** The longest time that a timer can have. */
const foreverMs = 2 ** 31 - 1;

/**
 * Waits for the job, and returns its result. A terminal shows the progress. Ctrl-C cancels the job, and a second one
 * ends the command without waiting for that.
 */
export async function followJob<Result>(client: PgquorumClient, started: StartedJob): Promise<Result> {
  const { stderr } = process;
  const clear = stderr.isTTY ? '\r\u001B[K' : '';
  const cancel = (): void =>
    void client.jobs.cancel(started.job.id).then(
      () => stderr.write(`${clear}cancelling job ${started.job.id}\n`),
      (cause: Error) => stderr.write(`${clear}job ${started.job.id} goes on: ${cause.message}\n`),
    );
  let reason: string | undefined;
  const onProgress = ({ state, progress, error }: Job): void => {
    if (state === 'waiting' && error !== undefined && error.detail !== reason)
      stderr.write(`${clear}will try again: ${(reason = error.detail)}\n`);
    if (stderr.isTTY) stderr.write(`${clear}${state === 'running' ? progressText(progress) : state}`);
  };
  process.once('SIGINT', cancel);
  try {
    const { id, result } = await client.jobs.wait(started, { onProgress, deadlineMs: foreverMs });
    if (result === undefined)
      throw new PgquorumError(
        'permission_denied',
        `job ${id} is done, but its result needs a key with topology:read`,
      );
    return result as Result;
  } finally {
    process.off('SIGINT', cancel);
    stderr.write(clear);
  }
}

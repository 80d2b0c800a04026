/** The last node leaves, and joins again as an empty database, while the load and the faults go on. */
import { prepareDatabase, runtimeDatabase, withDatabase } from '#embedded/database.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Job, StartedJob } from '../../libs/client/index.ts';
import { prepareForMigrations } from '../schemas/application.ts';
import { regionOf, type Scene } from './scene.ts';

const patience = { everyMs: 5000, withinMs: 20 * 60_000 };

/** Starts the job again if it fails, as an operator would. */
async function finishJob(scene: Scene, kind: Job['kind'], start: () => Promise<StartedJob>): Promise<void> {
  const beganMs = performance.now();
  let lastProgress = '';
  const isDone = async (): Promise<boolean> => {
    const { items, unreachable } = await scene.client().jobs.list({ kind, limit: 1 });
    const [job] = items;
    if (job?.state === 'done') return true;
    if (job === undefined ? unreachable === undefined : job.state === 'failed') await start();
    const progress = JSON.stringify([job?.state, job?.error ?? job?.progress]).slice(0, 300);
    if (progress !== lastProgress) scene.journal.say(`${kind}: ${progress}`);
    lastProgress = progress;
    return false;
  };
  await eventually(`${kind} is done`, isDone, patience);
  scene.journal.say(`${kind} is done after ${Math.round((performance.now() - beganMs) / 1000)} s`);
}

export async function leaveAndJoin(scene: Scene): Promise<void> {
  const server = scene.servers.at(-1)!;
  const { name, url, superUrl } = server;
  const { replication } = scene.client();
  scene.isWhole = false;
  await finishJob(scene, 'remove-replica', () => replication.removeReplica(name));
  scene.journal.acknowledged('nodes removed');
  const replaceDatabase = async (): Promise<boolean> => {
    const postgres = withDatabase(superUrl, 'postgres');
    await query({ url: postgres }, `drop database if exists ${runtimeDatabase} with (force)`);
    const rolePassword = decodeURIComponent(new URL(url).password);
    await prepareDatabase({ superUrl: postgres, rolePassword, originPrivileges: true });
    await prepareForMigrations(server);
    return true;
  };
  await eventually(`${name} has an empty database`, replaceDatabase, { everyMs: 1000 });
  const zone = regionOf(scene.servers.length - 1);
  await finishJob(scene, 'add-replica', () => replication.addReplica({ name, url, zone }));
  scene.journal.acknowledged('nodes added');
  await scene.readNumbers();
  scene.isWhole = true;
}

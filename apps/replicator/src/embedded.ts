/** Runs the replicator inside another program, without a process of its own. */
import 'reflect-metadata';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { startReplicator as startApplication } from './app.module.ts';
import { REPLICATION, type Replication } from '#host/replicator/replication.ts';
import { features as allFeatures } from '#features/index.ts';

export interface Loops {
  /** Whether this process runs the Raft leader. */
  isLeader(): boolean;
  /** Stops the loops after they have finished their work. */
  close(): Promise<void>;
}

export async function startReplicator(
  settings: Settings,
  logger: Logger,
  features = allFeatures,
): Promise<Loops> {
  const application = await startApplication(settings, logger, features);
  const { members } = application.get<Replication>(REPLICATION);
  return { isLeader: () => [...members].some(({ raft }) => raft.isLeader), close: () => application.close() };
}

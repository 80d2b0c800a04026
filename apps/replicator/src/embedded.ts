/** Runs the replicator inside another program, without a process of its own. */
import 'reflect-metadata';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.process.ts';
import { startReplicator as startApplication } from './app.module.ts';

/** Starts all loops. `close` stops them after they have finished their work. */
export const startReplicator = (settings: Settings, logger: Logger): Promise<{ close(): Promise<void> }> =>
  startApplication(settings, logger);

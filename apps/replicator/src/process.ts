/**
 * The replicator process. It brings the changes of every node to the nodes that it serves. On SIGTERM or SIGINT it
 * finishes its work and ends.
 */
import 'reflect-metadata';
import { readSettings } from '#core/platform/secrets/secrets.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import { armFaults } from '#core/platform/faults/arm.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { setTimer } from '#core/platform/runtime.ts';
import { limitGarbage } from '#core/platform/garbage.ts';
import { startReplicator } from './app.module.ts';
import { REPLICATION, type Replication } from '#host/replicator/replication.ts';
import { settingsTableWith } from '#core/platform/config/settings.ts';
import { features as allFeatures } from '#features/index.ts';
import type { Feature } from '#host/feature.ts';

/**
 * On shutdown, the process ends after this time, even if loops still run. The apply workers (lanes) need at most 10 s
 * to finish. The next replicator process applies any changes that are left.
 */
const stopWithinMs = 30_000;

async function main(tuning: Partial<Tuning>, features: readonly Feature[]): Promise<void> {
  const settings = readSettings(settingsTableWith(features), process.env, { tuning });
  const logger = createLogger({ app: 'replicator', level: settings.logLevel });
  const faults = armFaults(process.env);
  if (faults !== null) logger.warn({ faults }, 'failpoints or delays are active, for a test');
  const replicator = await startReplicator(settings, logger, features);
  let stopping = false;
  const stop = (signal: string, exitCode = 0): void => {
    if (stopping) return;
    stopping = true;
    logger.info({ signal }, 'draining');
    setTimer(() => {
      logger.error('a loop did not stop in time: exiting without it');
      process.exit(1);
    }, stopWithinMs).unref();
    replicator.close().then(
      () => {
        logger.info('stopped');
        process.exit(exitCode);
      },
      (error: unknown) => {
        logger.fatal({ err: error }, 'the replicator did not stop cleanly');
        process.exit(1);
      },
    );
  };
  process.on('SIGTERM', () => stop('SIGTERM'));
  process.on('SIGINT', () => stop('SIGINT'));
  void replicator.get<Replication>(REPLICATION).tooOld.promise.then(({ code }) => stop(code, 1));
  // The IPC channel closes when the parent process ends. Stop then, because the parent can no longer stop this process.
  process.on('disconnect', () => stop('disconnect'));
  process.send?.({ kind: 'started' });
}

export function runProcess(tuning: Partial<Tuning> = {}, features = allFeatures): void {
  limitGarbage();
  main(tuning, features).catch((error: unknown) => {
    process.stderr.write(`${error instanceof Error ? error.message : String(error)}\n`);
    process.exit(1);
  });
}

/** Runs the gateway as a process. Reads settings from the environment and pgquorum.yaml. SIGTERM and SIGINT stop it. */
import { readSettings } from '#core/platform/secrets/secrets.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { armFaults } from '#core/platform/faults/arm.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { setTimer } from '#core/platform/runtime.ts';
import { supervisorOf } from '#local-cluster/channel.ts';
import { limitGarbage } from '#core/platform/garbage.ts';
import { settingsTableWith } from '#core/platform/config/settings.ts';
import { features as allFeatures } from '#features/index.ts';
import type { Feature } from '#host/feature.ts';
import { createGateway } from './gateway.ts';
import { startTracing } from './tracing.ts';

/** On shutdown, requests that still run after this time are ended. */
const closeTimeoutMs = 10_000;
/** On shutdown, open transactions get this time to finish. It is part of `closeTimeoutMs`. */
const graceMs = 5000;

async function run(tuning: Partial<Tuning>, features: readonly Feature[]): Promise<void> {
  const settings = readSettings(settingsTableWith(features), process.env, { tuning });
  const logger = createLogger({ app: 'gateway', level: settings.logLevel });
  const faults = armFaults(process.env);
  if (faults !== null) logger.warn({ faults }, 'failpoints or delays are active, for a test');
  const flushSpans = await startTracing(process.env, logger);
  const gateway = await createGateway(settings, logger, { supervisor: supervisorOf(process), features });
  const ports = { http: gateway.httpPort, grpc: gateway.grpcPort, sql: gateway.sqlPort };
  logger.info({ host: gateway.host, ...ports }, 'listening');
  process.send?.({ kind: 'listening', ...ports });
  const exit = async (code: number): Promise<void> => {
    await flushSpans?.();
    process.exit(code);
  };
  let closing = false;
  const close = (signal: string, exitCode = 0): void => {
    if (closing) return;
    closing = true;
    logger.info({ signal }, 'stopping');
    setTimer(() => process.exit(1), closeTimeoutMs).unref();
    void gateway.close({ graceMs }).then(
      () => exit(exitCode),
      (cause: unknown) => {
        logger.error({ err: cause }, 'the gateway did not stop cleanly');
        return exit(1);
      },
    );
  };
  process.on('SIGTERM', () => close('SIGTERM'));
  process.on('SIGINT', () => close('SIGINT'));
  void gateway.tooOld.then(({ code }) => close(code, 1));
  // The parent process has ended and can no longer stop this one, so stop now.
  process.on('disconnect', () => close('disconnect'));
}

export function runProcess(tuning: Partial<Tuning> = {}, features = allFeatures): void {
  limitGarbage();
  run(tuning, features).catch((cause: unknown) => {
    const known = isPgquorumError(cause);
    createLogger({ app: 'gateway', level: 'info' })[known ? 'fatal' : 'error'](
      { err: cause },
      known ? cause.detail : 'the gateway could not start',
    );
    process.exit(1);
  });
}

/** Loads and starts the SDK of OpenTelemetry, if its standard variables ask for traces. The SDK reads them itself. */
import type { Logger } from '#core/platform/observability/logger.ts';
import { enableTracing } from '#core/platform/observability/tracing.ts';
import { monotonicMs, setTimer } from '#core/platform/runtime.ts';

/** At shutdown, a collector gets this time to take the last spans. */
const flushWithinMs = 3000;
const warnEveryMs = 60_000;

/** Returns a function that sends the last spans, and never fails. Returns undefined if no traces are wanted. */
export async function startTracing(
  env: NodeJS.ProcessEnv,
  logger: Logger,
): Promise<(() => Promise<void>) | undefined> {
  const valueOf = (name: string): string => env[`OTEL_${name}`]?.trim().toLowerCase() ?? '';
  if (valueOf('SDK_DISABLED') === 'true' || valueOf('TRACES_EXPORTER') === 'none') return undefined;
  // Without any variable, the SDK would send to localhost.
  if (!['TRACES_EXPORTER', 'EXPORTER_OTLP_ENDPOINT', 'EXPORTER_OTLP_TRACES_ENDPOINT'].some(valueOf))
    return undefined;
  const api = await import('@opentelemetry/api');
  const { NodeSDK } = await import('@opentelemetry/sdk-node');
  let warnedAtMs = -Infinity;
  const warn = (reason: string): void => {
    if (monotonicMs() - warnedAtMs < warnEveryMs) return;
    warnedAtMs = monotonicMs();
    logger.warn({ reason }, 'OpenTelemetry reports a problem, and traces may be lost');
  };
  // With OTEL_LOG_LEVEL, the SDK prints its messages itself. The level WARN passes only errors and warnings on.
  if (valueOf('LOG_LEVEL') === '')
    api.diag.setLogger({ error: warn, warn, info: warn, debug: warn, verbose: warn }, api.DiagLogLevel.WARN);
  const isNamed =
    valueOf('SERVICE_NAME') !== '' || /(^|,)\s*service\.name\s*=/.test(valueOf('RESOURCE_ATTRIBUTES'));
  const sdk = new NodeSDK({
    ...(!isNamed && { serviceName: 'pgquorum-gateway' }),
    // Metrics go to Prometheus, and the log to stdout.
    metricReaders: [],
    logRecordProcessors: [],
  });
  sdk.start();
  enableTracing(api);
  return async () => {
    const late = Promise.withResolvers<void>();
    using _timer = setTimer(late.resolve, flushWithinMs);
    await Promise.race([sdk.shutdown().catch((cause: unknown) => warn(String(cause))), late.promise]);
  };
}

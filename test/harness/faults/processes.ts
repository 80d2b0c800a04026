/** Faults that end or freeze a server, a program or a broker. */
import { failpoints } from '#core/platform/faults/failpoint.ts';
import { findFakeClock } from '#testing/fake-clock.ts';
import { eventually } from '#testing/wait.ts';
import { preferBroker } from '../priority.ts';
import type { Fault, Heal } from '../run.ts';

export function freeze(victim: { signal(signal: 'SIGSTOP' | 'SIGCONT'): void }): Heal {
  victim.signal('SIGSTOP');
  return () => victim.signal('SIGCONT');
}

export const serverKilled: Fault<'server'> = async ({ server }) => {
  if (!server.isRunning) throw new Error(`${server.name} has ended by itself`);
  await server.kill9();
  return () => server.start();
};

export const serverStopped: Fault<'server'> = async ({ server }) => {
  if (!server.isRunning) throw new Error(`${server.name} has ended by itself`);
  await server.stop('fast');
  return () => server.start();
};

export const serverFrozen: Fault<'server'> = ({ server }) => freeze(server);

export const replicatorKilled: Fault<'replicator'> = async ({ replicator }) => {
  await replicator.kill();
  return () => replicator.start();
};

export const replicatorFrozen: Fault<'replicator'> = ({ replicator }) => freeze(replicator);

/** Freezes the last gateway. Only that gateway is ever frozen or killed, because restarts would hide a memory leak. */
export const gatewayFrozen: Fault<'run' | 'cluster'> = ({ run, cluster }) => {
  const gateway = cluster.gateways.at(-1)!;
  const thaw = freeze(gateway);
  run.avoided.add(gateway);
  return () => [thaw(), run.avoided.delete(gateway)];
};

export const coordinatorPoints = failpoints.filter((point) => point.startsWith('transaction-'));

/** Kills the last gateway, and restarts it with a failpoint, so that it dies again during a two-phase commit. */
export const coordinatorDies: Fault<'cluster' | 'choice'> = async ({ cluster, choice }) => {
  const gateway = cluster.gateways.at(-1)!;
  await gateway.dies(choice.of(coordinatorPoints.filter((point) => point !== 'transaction-committed')));
  return () => gateway.start();
};

export const brokerKilled: Fault<'cluster' | 'choice'> = async ({ cluster, choice }) => {
  const broker = choice.of(cluster.ownBrokers);
  if (!broker.isRunning) throw new Error('a broker has ended by itself');
  await (choice.chance(75) ? broker.kill9() : broker.stop());
  return async () => {
    const running = eventually('the broker runs', () => broker.isRunning);
    await Promise.all([broker.start(), running.then(() => preferBroker(broker))]);
  };
};

export const brokerFrozen: Fault<'cluster' | 'choice'> = ({ cluster, choice }) =>
  freeze(choice.of(cluster.ownBrokers));

/**
 * Returns the environment for a server, and a fault that restarts this server with a wrong clock. Null without
 * libfaketime. `FakeClock` needs no restart, but under load it crashes a server within minutes.
 */
export function wrongClock(): {
  environment: Record<string, string>;
  fault: Fault<'server' | 'choice'>;
} | null {
  const found = findFakeClock();
  if ('missing' in found) return null;
  const environment = { LD_PRELOAD: found.library, FAKETIME: '+0', FAKETIME_DONT_FAKE_MONOTONIC: '1' };
  return {
    environment,
    fault: async ({ server, choice }) => {
      const restartWith = (offset: string): Promise<void> => {
        environment.FAKETIME = offset;
        return server.restart();
      };
      await restartWith(choice.of(['-45', '-20']));
      return () => restartWith('+0');
    },
  };
}

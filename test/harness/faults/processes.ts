/** Faults that end or freeze a server, a program or a broker. */
import { failpoints } from '#core/platform/faults/failpoint.ts';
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

export const gatewayKilled: Fault<'cluster'> = async ({ cluster }) => {
  const gateway = cluster.gateways.at(-1)!;
  await gateway.kill();
  return () => gateway.start();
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

/** Steps the clock of the node by one of the offsets, and back at the end. */
export const clockSteps =
  (offsetsSeconds: readonly number[]): Fault =>
  ({ run, cluster, place, choice }) => {
    const offset = choice.fork('clock').of(offsetsSeconds);
    run.say(`  the clock steps by ${offset} s`);
    cluster.clocks[place]!.set(offset);
    return () => cluster.clocks[place]!.set(0);
  };

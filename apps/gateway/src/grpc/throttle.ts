/** The gRPC methods for bandwidth limits. In a message, 0 means that there is no limit. */
import type { LimitsView } from '#core/platform/bandwidth/limits.ts';
import type { ThrottleOperations } from '../operations/throttle.ts';
import type { CallContext, Method } from './method.ts';

interface SetMessage {
  readonly bytesPerSecond?: string;
  readonly totalBytesPerSecond?: string;
  readonly ifMatch?: string;
}

const show = ({ bytesPerSecond, totalBytesPerSecond, revision }: LimitsView): object => ({
  bytesPerSecond: bytesPerSecond ?? 0,
  totalBytesPerSecond: totalBytesPerSecond ?? 0,
  revision,
});

const limitOf = (value: string): number | null => (value === '0' ? null : Number(value));

export const throttleMethods = (throttle: ThrottleOperations): Record<string, Method> => ({
  GetThrottle: async () => show(await throttle.get()),
  SetThrottle: async (
    { bytesPerSecond, totalBytesPerSecond, ifMatch = '' }: SetMessage,
    { caller }: CallContext,
  ) => {
    const body = {
      ...(bytesPerSecond === undefined ? {} : { bytesPerSecond: limitOf(bytesPerSecond) }),
      ...(totalBytesPerSecond === undefined ? {} : { totalBytesPerSecond: limitOf(totalBytesPerSecond) }),
    };
    return show(await throttle.set(body, ifMatch === '' ? null : ifMatch, caller.principal));
  },
});

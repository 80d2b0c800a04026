/** Restores a backup into a throw-away node. */
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Manifest } from '../format/manifest.ts';

export interface ThrowAwayNode extends AsyncDisposable {
  readonly address: NodeAddress;
  readonly superUrl: string;
}

export type StartThrowAwayNode = (signal: AbortSignal) => Promise<ThrowAwayNode>;

export const restoreOnTrial = ({ id }: Manifest, _trial: object): Promise<never> =>
  Promise.reject(new PgquorumError('not_supported', `backup ${id} cannot be restored by this version`));

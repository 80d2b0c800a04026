/**
 * The interface between the change streams of clients and the change log: it provides the changes of one origin to
 * readers that are not nodes.
 */
import type { ChangeLogReader } from '#core/changelog/index.ts';
import type { HeldLog, OriginPosition } from './position.ts';

export interface ChangeSource {
  /** The name of the origin. */
  readonly origin: string;
  /** How many readers one process may open in addition to the shared one. */
  readonly readingsMax: number;
  /** A reader that is at most this many positions behind the end counts as up to date. */
  readonly nearMax: bigint;
  /** For a log whose reader does not fail when changes stop coming: after this time without a batch, it is stalled. */
  readonly silenceMaxMs?: number;
  /** Returns what the log has now. If the log cannot be reached, throws an error that can be retried. */
  held(): Promise<HeldLog>;
  /**
   * Opens a reader after `place`. Call `held` first to check that the log still has this position. If the position has
   * expired meanwhile, reading throws `position_lost`.
   */
  open(place: OriginPosition): Promise<ChangeLogReader>;
  close(): Promise<void>;
}

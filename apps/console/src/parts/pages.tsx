import { useMemo, useState } from 'preact/hooks';
import type { CallOptions } from '#client/index.ts';
import { useLoad } from '../state/load.ts';
import { Button } from './controls.tsx';
import { Notice } from './feedback.tsx';

interface ListPage {
  readonly nextCursor?: string;
  readonly unreachable?: readonly string[];
}

/** Polls one page of a list. `footer` has the paging buttons. When `inputs` change, it returns to the first page. */
export function usePages<T extends ListPage>(
  list: (page: { limit: number; cursor: string | undefined }, options: CallOptions) => Promise<T>,
  inputs: readonly unknown[],
  everyMs?: number,
) {
  const subject = useMemo(() => ({}), [...inputs]);
  const [turned, setTurned] = useState({ subject, cursors: [] as readonly string[] });
  const cursors = turned.subject === subject ? turned.cursors : [];
  const cursor = cursors.at(-1);
  const load = useLoad((options) => list({ limit: 25, cursor }, options), [subject, cursor], { everyMs });
  const { nextCursor, unreachable = [] } = load.data ?? {};
  const turnTo = (others: readonly string[]) => () => setTurned({ subject, cursors: others });
  const footer = (
    <>
      {unreachable.length > 0 && (
        <Notice tone="warn">This list lacks the entries of {unreachable.join(', ')}: no answer.</Notice>
      )}
      {(cursor ?? nextCursor) !== undefined && (
        <div class="bar">
          <span class="grow muted">Page {cursors.length + 1}</span>
          <Button small disabled={cursor === undefined} onClick={turnTo(cursors.slice(0, -1))}>
            Previous
          </Button>
          <Button small disabled={nextCursor === undefined} onClick={turnTo([...cursors, nextCursor!])}>
            Next
          </Button>
        </div>
      )}
    </>
  );
  return { load, footer };
}

/** Hooks that load from the gateway, and that run actions. */
import { useEffect, useMemo, useRef, useState } from 'preact/hooks';
import type { CallOptions } from '#client/index.ts';
import { Store } from './store.ts';

export interface Load<T> {
  /** The last answer. It stays while a later request runs or fails. Undefined before the first answer. */
  readonly data: T | undefined;
  /** The error of the last request. If there is data too, the data is stale. */
  readonly error: Error | undefined;
  readonly loadedAtMs: number | undefined;
  readonly reload: () => void;
}

export interface LoadOptions {
  /** The pause between an answer and the next request. Default: no polling. */
  readonly everyMs?: number | undefined;
  /** If false, nothing is requested. Usually the result of the permission check `may(…)`. */
  readonly when?: boolean;
}

const changes = new Store(0);

/** Reloads all data that is shown. `useAction` calls this, so buttons, forms and `confirm` reload automatically. */
export const reloadAll = (): void => changes.set(changes.value + 1);

export const toError = (cause: unknown): Error => (cause instanceof Error ? cause : new Error(String(cause)));

/**
 * Loads data: `useLoad((options) => client.jobs.get(id, options), [id], { everyMs: 2000 })`. When `inputs` change, the
 * old data is dropped. Only one request runs at a time, and a hidden tab does not poll.
 */
export function useLoad<T>(
  load: (options: CallOptions) => Promise<T>,
  inputs: readonly unknown[],
  { everyMs, when = true }: LoadOptions = {},
): Load<T> {
  const subject = useMemo(() => ({ reload: () => {} }), [...inputs, when]);
  const [last, setLast] = useState<Partial<Load<T>> & { readonly subject?: object }>({});
  const latest = useRef({ load, everyMs });
  latest.current = { load, everyMs };

  useEffect(() => {
    if (!when) return undefined;
    let running = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    let isDue = false;
    const stop = (): void => {
      running.abort();
      clearTimeout(timer);
    };
    const poll = (): void => {
      isDue = document.hidden;
      if (!isDue && latest.current.everyMs !== undefined) void run();
    };
    const run = async (): Promise<void> => {
      stop();
      const { signal } = (running = new AbortController());
      const outcome = await latest.current.load({ signal, retries: 0 }).then(
        (data) => ({ data, error: undefined, loadedAtMs: Date.now() }),
        (cause: unknown) => ({ error: toError(cause) }),
      );
      if (signal.aborted) return;
      setLast((before) => ({ ...(before.subject === subject ? before : { subject }), ...outcome }));
      if (latest.current.everyMs !== undefined) timer = setTimeout(poll, latest.current.everyMs);
    };
    const onVisible = (): void => (isDue ? poll() : undefined);
    subject.reload = () => void run();
    const unsubscribe = changes.subscribe(subject.reload);
    document.addEventListener('visibilitychange', onVisible);
    void run();
    return () => {
      stop();
      unsubscribe();
      subject.reload = () => {};
      document.removeEventListener('visibilitychange', onVisible);
    };
  }, [subject]);

  const { data, error, loadedAtMs } = last.subject === subject ? last : ({} as typeof last);
  return { data, error, loadedAtMs, reload: () => subject.reload() };
}

export interface Action {
  readonly isBusy: boolean;
  readonly error: Error | undefined;
  /** Runs the work, unless earlier work is still running. Never rejects. */
  readonly run: (work: () => unknown) => Promise<void>;
}

/** Runs an action of the user, such as a click. After an asynchronous action, all data that is shown is reloaded. */
export function useAction(onError?: (error: Error) => void): Action {
  const [state, setState] = useState<{ readonly isBusy: boolean; readonly error?: Error }>({ isBusy: false });
  const isRunning = useRef(false);
  const run = async (work: () => unknown): Promise<void> => {
    if (isRunning.current) return;
    isRunning.current = true;
    try {
      const result = work();
      if (result instanceof Promise) {
        setState({ isBusy: true });
        await result.finally(reloadAll);
      }
      setState({ isBusy: false });
    } catch (cause) {
      setState({ isBusy: false, error: toError(cause) });
      onError?.(toError(cause));
    } finally {
      isRunning.current = false;
    }
  };
  return { isBusy: state.isBusy, error: state.error, run };
}

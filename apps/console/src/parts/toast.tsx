/** Short messages about what an action has done. */
import { CircleAlert, CircleCheck, X } from 'lucide-preact';
import { PgquorumError } from '#client/index.ts';
import { Store, useStore } from '../state/store.ts';

interface Toast {
  readonly id: number;
  readonly text: string;
  readonly hint?: string | undefined;
  readonly isError: boolean;
}

const toasts = new Store<readonly Toast[]>([]);
const shownMs = 6000;
let lastId = 0;

const dismiss = (id: number): void => toasts.set(toasts.value.filter((shown) => shown.id !== id));
export const dismissToasts = (): void => toasts.set([]);

/** Returns the message and the hint that the user sees for an error. */
export function explain(error: Error): { readonly text: string; readonly hint?: string } {
  if (!(error instanceof PgquorumError)) return { text: error.message };
  if (error.code === 'connection_failed') return { text: 'The gateway does not answer.' };
  const { title } = error.body;
  return { text: typeof title === 'string' ? `${title}: ${error.detail}` : error.detail, hint: error.hint };
}

/** Shows a toast. A plain message disappears by itself; an error stays until it is dismissed. */
export function toast(message: string | Error): void {
  const id = ++lastId;
  const isError = typeof message !== 'string';
  toasts.set([
    ...toasts.value.slice(-2),
    { id, isError, ...(isError ? explain(message) : { text: message }) },
  ]);
  if (!isError) setTimeout(() => dismiss(id), shownMs);
}

export const Toasts = () => (
  <div class="toasts" role="log" aria-label="Notifications">
    {useStore(toasts).map(({ id, text, hint, isError }) => (
      <div key={id} class="toast" role={isError ? 'alert' : undefined}>
        {isError ? <CircleAlert class="bad" /> : <CircleCheck class="good" />}
        <div class="grow">
          <p>{text}</p>
          {hint && <p class="muted">{hint}</p>}
        </div>
        <button
          type="button"
          class="button ghost small icon"
          aria-label="Dismiss"
          onClick={() => dismiss(id)}
        >
          <X />
        </button>
      </div>
    ))}
  </div>
);

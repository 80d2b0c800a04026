/** Components for notices and errors, and for data that is empty, still loading or stale. */
import { CircleAlert, CircleCheck, Inbox, Info, TriangleAlert, type LucideIcon } from 'lucide-preact';
import type { ComponentChildren } from 'preact';
import { PgquorumError } from '#client/index.ts';
import type { Load } from '../state/load.ts';
import { Button } from './controls.tsx';
import { Ago, type Children, type Tone } from './layout.tsx';
import { explain } from './toast.tsx';

export const toneIcons: Readonly<Record<Tone, LucideIcon>> = {
  neutral: Info,
  accent: Info,
  good: CircleCheck,
  warn: TriangleAlert,
  bad: CircleAlert,
};

interface NoticeProps extends Children {
  readonly tone?: Tone;
  readonly title?: ComponentChildren;
  readonly actions?: ComponentChildren;
  readonly role?: 'alert' | 'status';
}

export function Notice({ tone = 'neutral', title, actions, role, children }: NoticeProps) {
  const Icon = toneIcons[tone];
  return (
    <div class={`notice ${tone}`} role={role}>
      <Icon />
      <div class="notice-text">
        {title && <strong>{title}</strong>}
        {children && <div>{children}</div>}
      </div>
      {actions && <div class="row">{actions}</div>}
    </div>
  );
}

/** An error with the gateway's hint. Shows nothing without an error. */
export function ErrorNotice({ error, onRetry }: { error: Error | undefined; onRetry?: () => void }) {
  if (error === undefined) return null;
  const { text, hint } = explain(error);
  const retry = onRetry && (
    <Button small onClick={onRetry}>
      Try again
    </Button>
  );
  return (
    <Notice tone="bad" role="alert" title={text} actions={retry}>
      {hint && <p>{hint}</p>}
      {error instanceof PgquorumError && error.requestId !== null && (
        <p class="mono muted">
          {error.code} · request {error.requestId}
        </p>
      )}
    </Notice>
  );
}

interface EmptyProps extends Children {
  readonly icon?: LucideIcon;
  readonly title: string;
  readonly actions?: ComponentChildren;
}

export const Empty = ({ icon: Icon = Inbox, title, actions, children }: EmptyProps) => (
  <div class="empty">
    <span class="empty-icon">
      <Icon />
    </span>
    <strong>{title}</strong>
    {children && <div class="muted">{children}</div>}
    {actions && <div class="row">{actions}</div>}
  </div>
);

export const Skeleton = ({ lines = 3 }: { readonly lines?: number | undefined }) => (
  <div class="skeleton" role="status" aria-label="Loading" aria-busy="true">
    {Array.from({ length: lines }, (_, at) => (
      <span key={at} />
    ))}
  </div>
);

interface LoadedProps<T> {
  readonly of: Load<T>;
  /** The height of the placeholder. */
  readonly lines?: number;
  readonly children: (data: T) => ComponentChildren;
}

/** Shows the data of `useLoad`, or that it is loading, has failed or is stale. */
export function Loaded<T>({ of: { data, error, loadedAtMs, reload }, lines, children }: LoadedProps<T>) {
  if (data === undefined)
    return error ? <ErrorNotice error={error} onRetry={reload} /> : <Skeleton lines={lines} />;
  return (
    <>
      {error && (
        <p class="stale" role="status">
          <TriangleAlert />
          <span>
            Not up to date: loaded <Ago time={loadedAtMs} />. {explain(error).text}
          </span>
        </p>
      )}
      {children(data)}
    </>
  );
}

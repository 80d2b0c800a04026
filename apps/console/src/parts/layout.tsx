/** The parts that arrange a view. For plain arrangement, parts.css has the classes `stack`, `row` and `columns`. */
import { ChevronRight, type LucideIcon } from 'lucide-preact';
import { Fragment, type ComponentChildren } from 'preact';
import { useEffect, useId, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { agoText, dash, timeText } from './format.ts';

export type Tone = 'neutral' | 'accent' | 'good' | 'warn' | 'bad';

export interface Children {
  readonly children?: ComponentChildren;
}

/** Joins the names of classes, and leaves out those that are false. */
export const classes = (...names: readonly (string | false | undefined)[]): string =>
  names.filter(Boolean).join(' ');

/**
 * The title of the page that was shown last. `Page` uses it to move the focus only after a navigation. On the first
 * page, the focus stays at the start of the document.
 */
let shownTitle: string | undefined;
let hasNavigated = false;

interface PageProps extends Children {
  readonly title: string;
  readonly description?: ComponentChildren;
  /** Beside the title, such as badges. */
  readonly badges?: ComponentChildren;
  readonly actions?: ComponentChildren;
  /** The parent page, shown as a link before the title. */
  readonly parent?: { readonly title: string; readonly href: string };
}

/**
 * The root of every view. A changed title counts as a navigation: `Page` then renames the browser tab and focuses the
 * heading.
 */
export function Page({ title, description, badges, actions, parent, children }: PageProps) {
  const heading = useRef<HTMLHeadingElement>(null);
  useLayoutEffect(() => {
    document.title = `${title} · pgquorum`;
    const isNew = title !== (shownTitle ?? title);
    shownTitle = title;
    hasNavigated ||= isNew;
    // The title is not new if a page replaces its own placeholder. Then do not take the focus away from an element that
    // the user has focused.
    if (!isNew && !(hasNavigated && document.activeElement === document.body)) return;
    heading.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [title]);
  return (
    <div class="page">
      <div class="page-head">
        <div>
          <div class="page-title">
            {parent && <a href={parent.href}>{parent.title}</a>}
            {parent && <ChevronRight />}
            <h1 ref={heading} tabIndex={-1}>
              {title}
            </h1>
            {badges}
          </div>
          {description && <p class="muted">{description}</p>}
        </div>
        {actions && <div class="row">{actions}</div>}
      </div>
      {children}
    </div>
  );
}

interface CardProps extends Children {
  readonly title?: ComponentChildren;
  readonly description?: ComponentChildren;
  readonly actions?: ComponentChildren;
  /** Removes the padding around the content. Used for tables. */
  readonly flush?: boolean;
  readonly class?: string;
}

/** For screen readers, a card with a title is a region with that name. */
export function Card({ title, description, actions, flush, class: own, children }: CardProps) {
  const id = useId();
  return (
    <section class={classes('card', flush && 'flush', own)} aria-labelledby={title ? id : undefined}>
      {(title || actions) && (
        <div class="card-head">
          <div>
            {title && <h2 id={id}>{title}</h2>}
            {description && <p class="muted">{description}</p>}
          </div>
          {actions && <div class="row">{actions}</div>}
        </div>
      )}
      <div class="card-body">{children}</div>
    </section>
  );
}

/** A row of `Stat` components. */
export const Stats = ({ children }: Children) => <dl class="stats">{children}</dl>;

interface StatProps {
  readonly label: string;
  readonly value: ComponentChildren;
  readonly hint?: ComponentChildren;
  readonly tone?: Tone;
}

export const Stat = ({ label, value, hint, tone }: StatProps) => (
  <div class="stat">
    <dt>{label}</dt>
    <dd class={classes('stat-value', tone)}>{value}</dd>
    {hint && <dd class="stat-hint">{hint}</dd>}
  </div>
);

/** Names and values, one below the other. A value that is undefined is left out. */
export const Facts = ({ of }: { readonly of: Readonly<Record<string, ComponentChildren>> }) => (
  <dl class="facts">
    {Object.entries(of)
      .filter(([, value]) => value !== undefined)
      .map(([name, value]) => (
        <Fragment key={name}>
          <dt>{name}</dt>
          <dd>{value ?? dash}</dd>
        </Fragment>
      ))}
  </dl>
);

interface BadgeProps extends Children {
  readonly tone?: Tone;
  readonly icon?: LucideIcon;
  /** Shows a dot, for badges that display a state. The shape of the dot depends on the tone. */
  readonly dot?: boolean;
}

export const Badge = ({ tone = 'neutral', icon: Icon, dot, children }: BadgeProps) => (
  <span class={`badge ${tone}`}>
    {dot && <span class={`dot ${tone}`} />}
    {Icon && <Icon />}
    {children}
  </span>
);

/** Shows how long ago a moment was, and the moment itself as a tooltip. */
export function Ago({ time }: { readonly time: string | number | null | undefined }) {
  const [, tick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => tick(Date.now()), 5000);
    return () => clearInterval(timer);
  }, []);
  if (time == null) return <>{dash}</>;
  return (
    <time dateTime={new Date(time).toISOString()} title={timeText(time)}>
      {agoText(time)}
    </time>
  );
}

/** A box that scrolls. The Tab key focuses it only while there is something to scroll. */
export function Scroll({ label, class: own, children }: Children & { label: string; class?: string }) {
  const box = useRef<HTMLDivElement>(null);
  const [scrolls, setScrolls] = useState(false);
  useLayoutEffect(() => {
    const element = box.current!;
    const observer = new ResizeObserver(() =>
      setScrolls(element.scrollWidth > element.clientWidth || element.scrollHeight > element.clientHeight),
    );
    for (const target of [element, ...element.children]) observer.observe(target);
    return () => observer.disconnect();
  }, []);
  const stop = scrolls ? ({ tabIndex: 0, role: 'group', 'aria-label': label } as const) : {};
  return (
    <div ref={box} class={classes('scroll', own)} {...stop}>
      {children}
    </div>
  );
}

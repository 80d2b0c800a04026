/** The frame around the views: sign-in, navigation, and the places for the tour, dialogs and toasts. */
import './frame.css';
import { Compass, Lock, LogOut, Menu, Monitor, Moon, Sun, X } from 'lucide-preact';
import { useEffect, useErrorBoundary, useState } from 'preact/hooks';
import type { Access } from '#client/index.ts';
import { Button, Segments } from '../parts/controls.tsx';
import { Confirmation, question } from '../parts/dialog.tsx';
import { Empty, ErrorNotice } from '../parts/feedback.tsx';
import { Card, classes, Page, type Children } from '../parts/layout.tsx';
import { dismissToasts, Toasts } from '../parts/toast.tsx';
import { toError, useLoad } from '../state/load.ts';
import { href, useRoute } from '../state/route.ts';
import { resumeSession, session, signOut } from '../state/session.ts';
import { useStore } from '../state/store.ts';
import { chooseTheme, themeChoice } from '../state/theme.ts';
import { TourPanel } from '../views/tour/tour.tsx';
import { ClusterState, SilenceBanner, useClusterState } from './cluster-state.tsx';
import { Logo } from './logo.tsx';
import { SignIn } from './sign-in.tsx';
import { offeredViews, views, type View } from './views.ts';

export function App() {
  const now = useStore(session);
  const first = useLoad(resumeSession, [], { everyMs: 2000, when: now.kind === 'unknown' });
  if (now.kind === 'signed-in') return <Frame access={now.access} />;
  if (now.kind === 'signed-out') return <SignIn wasRefused={now.wasRefused} />;
  return (
    <main class="entrance" aria-busy={!first.error}>
      {first.error && <Logo />}
      <ErrorNotice error={first.error} onRetry={first.reload} />
    </main>
  );
}

function Frame({ access }: { readonly access: Access }) {
  const route = useRoute();
  const state = useClusterState();
  const [isMenuOpen, setMenuOpen] = useState(false);
  const offered = offeredViews();
  const path = route.path[0] ?? offered[0]!.path;
  const view = offered.find((candidate) => candidate.path === path);
  useEffect(() => () => question.set(undefined), [route.path.join('/')]);
  useEffect(() => dismissToasts, []);
  const skip = (event: Event): void => {
    event.preventDefault(); // following the link would change the hash, which is the route
    document.querySelector('h1')?.focus();
  };
  return (
    <div class="frame">
      <header class={classes('sidebar', isMenuOpen && 'open')}>
        <a class="skip button primary" href="#main" onClick={skip}>
          Skip to content
        </a>
        <Logo />
        <ClusterState of={state} />
        <button
          type="button"
          class="menu button ghost icon"
          aria-label="Menu"
          aria-expanded={isMenuOpen}
          onClick={() => setMenuOpen(!isMenuOpen)}
        >
          {isMenuOpen ? <X /> : <Menu />}
        </button>
        <Navigation offered={offered} current={view} onChoose={() => setMenuOpen(false)} />
        <Account access={access} />
      </header>
      <main id="main">
        <SilenceBanner of={state} />
        <Boundary key={path}>{view ? <view.component /> : <NoView path={path} />}</Boundary>
      </main>
      <div class="side-panel">
        <TourPanel />
      </div>
      <Confirmation />
      <Toasts />
    </div>
  );
}

function Navigation(props: { offered: readonly View[]; current: View | undefined; onChoose: () => void }) {
  return (
    <nav aria-label="Views">
      {[...Map.groupBy(props.offered, ({ group }) => group)].map(([group, members]) => (
        <div key={group}>
          {group && <p aria-hidden="true">{group}</p>}
          <ul aria-label={group}>
            {members.map((view) => (
              <li key={view.path}>
                <a
                  href={href([view.path])}
                  aria-current={view === props.current ? 'page' : undefined}
                  onClick={props.onChoose}
                >
                  <view.icon />
                  {view.title}
                </a>
              </li>
            ))}
          </ul>
        </div>
      ))}
    </nav>
  );
}

const themes = [
  { value: 'system', label: 'System' },
  { value: 'light', label: 'Light' },
  { value: 'dark', label: 'Dark' },
] as const;

const Account = ({ access: { principal, tenant, needsKey } }: { readonly access: Access }) => (
  <div class="account">
    {needsKey && (
      <p class="muted truncate" title={principal!}>
        Signed in as <strong>{principal}</strong>
        {tenant !== undefined && ` for ${tenant}`}
      </p>
    )}
    <div class="row spread">
      <Segments
        label="Theme"
        options={themes}
        icons={{ system: Monitor, light: Sun, dark: Moon }}
        value={useStore(themeChoice)}
        onChange={chooseTheme}
      />
      {needsKey && (
        <Button kind="ghost" small icon={LogOut} onClick={() => signOut()}>
          Sign out
        </Button>
      )}
    </div>
  </div>
);

function NoView({ path }: { readonly path: string }) {
  const view = views.find((candidate) => candidate.path === path);
  const home = <Button href={href([])}>Go to the start</Button>;
  return (
    <Page title={view?.title ?? 'Not found'}>
      <Card>
        {view ? (
          <Empty icon={Lock} title="Your key does not allow this view" actions={home}>
            Sign in with a key that has more rights.
          </Empty>
        ) : (
          <Empty icon={Compass} title="The console has no such page" actions={home} />
        )}
      </Card>
    </Page>
  );
}

/** An error boundary: if one view throws, the navigation and the other views stay usable. */
function Boundary({ children }: Children) {
  const [fault, reset] = useErrorBoundary((cause) => reportError(cause)) as [unknown, () => void];
  if (fault === undefined) return <>{children}</>;
  return (
    <Page
      title="This view has failed"
      description="The fault is in the console. The cluster is not affected."
    >
      <ErrorNotice error={toError(fault)} onRetry={reset} />
    </Page>
  );
}

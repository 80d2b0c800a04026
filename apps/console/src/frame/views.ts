/** The views, in the order of the navigation. */
import {
  Activity,
  ArchiveRestore,
  Database,
  GitCompareArrows,
  CopyX,
  History,
  KeyRound,
  Layers,
  LayoutDashboard,
  ListChecks,
  MailWarning,
  Scale,
  Server,
  ShieldCheck,
  type LucideIcon,
} from 'lucide-preact';
import type { ComponentType } from 'preact';
import { maySomewhere, type OperationId } from '../state/session.ts';
import { CollectionsView } from '../views/collections/collections.tsx';
import { ConflictsView } from '../views/conflicts/conflicts.tsx';
import { BackupsView } from '../views/operations/backups.tsx';
import { ClashesView } from '../views/operations/clashes.tsx';
import { DeadLettersView } from '../views/operations/dead-letters.tsx';
import { EventsView } from '../views/operations/events.tsx';
import { JobsView } from '../views/operations/jobs.tsx';
import { LateView } from '../views/operations/late.tsx';
import { LeasesView } from '../views/operations/leases.tsx';
import { NodesView } from '../views/operations/nodes.tsx';
import { RebalancingView } from '../views/operations/rebalancing.tsx';
import { TransactionsView } from '../views/operations/transactions.tsx';
import { VerificationView } from '../views/operations/verification.tsx';
import { OverviewView } from '../views/overview/overview.tsx';

export interface View {
  /** The first segment of the route. */
  readonly path: string;
  readonly title: string;
  readonly icon: LucideIcon;
  readonly component: ComponentType;
  /** The view is offered only if the API key allows this operation. */
  readonly needs: OperationId;
  readonly group?: 'Operations';
}

const group = 'Operations';

export const views: readonly View[] = [
  { path: 'overview', title: 'Overview', icon: LayoutDashboard, component: OverviewView, needs: 'getHealth' },
  {
    path: 'collections',
    title: 'Collections',
    icon: Database,
    component: CollectionsView,
    needs: 'listCollections',
  },
  {
    path: 'conflicts',
    title: 'Conflicts',
    icon: GitCompareArrows,
    component: ConflictsView,
    needs: 'listConflicts',
  },
  { path: 'nodes', title: 'Nodes', icon: Server, component: NodesView, needs: 'listNodes', group },
  {
    path: 'rebalancing',
    title: 'Rebalancing',
    icon: Scale,
    component: RebalancingView,
    needs: 'getRebalanceMode',
    group,
  },
  { path: 'jobs', title: 'Jobs', icon: ListChecks, component: JobsView, needs: 'listJobs', group },
  { path: 'clashes', title: 'Clashes', icon: CopyX, component: ClashesView, needs: 'listClashes', group },
  {
    path: 'late',
    title: 'Late transactions',
    icon: History,
    component: LateView,
    needs: 'listLateTransactions',
    group,
  },
  {
    path: 'dead-letters',
    title: 'Dead letters',
    icon: MailWarning,
    component: DeadLettersView,
    needs: 'listDeadLetters',
    group,
  },
  {
    path: 'verification',
    title: 'Verification',
    icon: ShieldCheck,
    component: VerificationView,
    needs: 'verify',
    group,
  },
  {
    path: 'backups',
    title: 'Backups',
    icon: ArchiveRestore,
    component: BackupsView,
    needs: 'listBackups',
    group,
  },
  { path: 'leases', title: 'Leases', icon: KeyRound, component: LeasesView, needs: 'listLeases', group },
  {
    path: 'transactions',
    title: 'Transactions',
    icon: Layers,
    component: TransactionsView,
    needs: 'listTransactions',
    group,
  },
  { path: 'events', title: 'Events', icon: Activity, component: EventsView, needs: 'streamEvents', group },
];

export const offeredViews = (): View[] => views.filter(({ needs }) => maySomewhere(needs));

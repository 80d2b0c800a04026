import { Page } from '../../parts/layout.tsx';

export const EventsView = () => <Page title="Events" />;

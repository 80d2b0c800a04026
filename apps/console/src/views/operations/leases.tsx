import { Page } from '../../parts/layout.tsx';

export const LeasesView = () => <Page title="Leases" />;

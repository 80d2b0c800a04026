import { Page } from '../../parts/layout.tsx';

export const OverviewView = () => <Page title="Overview" />;

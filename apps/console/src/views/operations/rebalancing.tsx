import { Page } from '../../parts/layout.tsx';

export const RebalancingView = () => <Page title="Rebalancing" />;

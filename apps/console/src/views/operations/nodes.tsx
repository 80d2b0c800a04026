import { Page } from '../../parts/layout.tsx';

export const NodesView = () => <Page title="Nodes" />;

import { Page } from '../../parts/layout.tsx';

export const CollectionsView = () => <Page title="Collections" />;

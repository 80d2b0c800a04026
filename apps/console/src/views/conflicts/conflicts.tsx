import { Page } from '../../parts/layout.tsx';

export const ConflictsView = () => <Page title="Conflicts" />;

import { Page } from '../../parts/layout.tsx';

export const JobsView = () => <Page title="Jobs" />;

import { Page } from '../../parts/layout.tsx';

export const BackupsView = () => <Page title="Backups" />;

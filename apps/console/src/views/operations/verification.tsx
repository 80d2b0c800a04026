import { Page } from '../../parts/layout.tsx';

export const VerificationView = () => <Page title="Verification" />;

import { Page } from '../../parts/layout.tsx';

export const DeadLettersView = () => <Page title="Dead letters" />;

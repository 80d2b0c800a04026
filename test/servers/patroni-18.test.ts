import { describeUnderPatroni } from './under-patroni.ts';

describeUnderPatroni(18);

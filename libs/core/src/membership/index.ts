/** Other folders import membership/ through this file. None of these parts talks to a server. */
export { unconfirmed } from './identity/identity.ts';

export type { Finding, PreflightNeeds } from './preflight/facts.ts';
export {
  isPgvectorTooOld,
  preflightReport,
  type PreflightNode,
  type PreflightReport,
} from './preflight/preflight.ts';

/** What membership/ offers to the other folders and to the applications. Nothing here talks to a server. */
export { unconfirmed } from './identity/identity.ts';

export type { PreflightNeeds } from './preflight/facts.ts';
export {
  isPgvectorTooOld,
  preflightReport,
  type PreflightNode,
  type PreflightReport,
} from './preflight/preflight.ts';

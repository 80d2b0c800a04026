/** The names of consistency levels and placements, as requests and settings use them. model/ has their rules. */
import { choice } from '../requests/fields.ts';

/** The weakest level first. */
export const levels = ['one', 'quorum', 'all'] as const;
export type Consistency = (typeof levels)[number];
export const consistencySchema = choice(levels).meta({
  id: 'Consistency',
  description:
    'How many replicas must confirm a write before it is acknowledged, or how many replicas a read asks.',
});

/** See model/placement/replicas.ts. */
export const placementKinds = ['ketama', 'jump', 'rendezvous'] as const;
export type PlacementKind = (typeof placementKinds)[number];

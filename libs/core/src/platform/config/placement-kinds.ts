/** The kinds of placement (model/placement/replicas.ts), with the names that the settings use. */
export const placementKinds = ['ketama', 'jump', 'rendezvous'] as const;
export type PlacementKind = (typeof placementKinds)[number];

/** Helpers for numbers and colours that the parts of the overview share. Null stands for an unknown number. */
type Figures = readonly (number | null | undefined)[];

const known = (figures: Figures): number[] => figures.filter((figure) => figure != null);

export const sum = (figures: Figures): number | null =>
  known(figures).reduce<number | null>((total, figure) => (total ?? 0) + figure, null);

export const greatest = (figures: Figures): number | null =>
  known(figures).reduce<number | null>((most, figure) => Math.max(most ?? 0, figure), null);

export const healthTones = { healthy: 'good', degraded: 'warn', unavailable: 'bad' } as const;

export const seriesColours = 6;

/** The CSS variable with the colour of the node at index `place`. The drawing and the charts both use it. */
export const seriesVariable = (place: number) => `--series-${(place % seriesColours) + 1}` as const;

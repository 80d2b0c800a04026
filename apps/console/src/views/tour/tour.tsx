/** The frame renders this beside every view, and keeps it while the view changes. It takes no room while it is null. */
export const TourPanel = () => null;

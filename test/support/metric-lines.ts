/** Reads the metrics that a process provides at /metrics. */

/** Returns the sum of a metric over all lines with these labels, or null if there is none. */
export function metricIn(
  text: string,
  name: string,
  labels: Readonly<Record<string, string>> = {},
): number | null {
  const wanted = Object.entries(labels).map(([label, value]) => `${label}="${value}"`);
  const values = text
    .split('\n')
    .filter((line) => line.startsWith(`${name}{`) && wanted.every((label) => line.includes(label)))
    .map((line) => Number(line.split(' ').at(-1)));
  return values.length === 0 ? null : values.reduce((sum, value) => sum + value, 0);
}

export const metricsAt = async (port: number): Promise<string> =>
  (await fetch(`http://127.0.0.1:${port}/metrics`)).text();

/** Returns the metrics port that the replicator logged at its last start. */
export function metricsPortIn(log: string): number {
  const said = log.split('\n').findLast((line) => line.includes('"metrics are served"'));
  return (JSON.parse(said ?? '{}') as { port: number }).port;
}

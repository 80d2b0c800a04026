/** Charts of throughput and lag, from the history that the nodes store. */
import 'uplot/dist/uPlot.min.css';
import { useLayoutEffect, useRef, useState } from 'preact/hooks';
import UPlot from 'uplot';
import type { Traffic } from '#client/index.ts';
import { Segments } from '../../parts/controls.tsx';
import { Loaded } from '../../parts/feedback.tsx';
import { compactText, durationText, timeText } from '../../parts/format.ts';
import { Card, classes } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { setQuery, useRoute } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { cssValueOf, useTheme } from '../../state/theme.ts';
import { greatest, seriesColours, seriesVariable } from './figures.ts';
import { useSize } from './size.ts';

const minutes = { '5m': 5, '15m': 15, '1h': 60, '6h': 360, '24h': 1440 };
const ranges = Object.keys(minutes) as (keyof typeof minutes)[];

interface Line {
  readonly name: string;
  /** The index of the node in the list of nodes. It decides the colour of the line. */
  readonly place: number;
  readonly values: readonly (number | null)[];
}

/** `nodes` gives the order of the colours. Nodes that have left come after them. */
export function TrafficCard({ nodes }: { readonly nodes: readonly string[] }) {
  const { query } = useRoute();
  const range = ranges.find((candidate) => candidate === query['range']) ?? '15m';
  const rangeMs = minutes[range] * 60_000;
  const traffic = useLoad((options) => client.cluster.traffic({ rangeMs }, options), [range], {
    everyMs: Math.max(5000, rangeMs / 720),
  });
  const choice = (
    <Segments label="Range" options={ranges} value={range} onChange={(to) => setQuery({ range: to })} />
  );
  return (
    <Card title="Traffic" actions={choice} class="traffic">
      <Loaded of={traffic} lines={10}>
        {(of) => {
          const order = [...new Set([...nodes, ...of.nodes.map(({ name }) => name)])];
          const line = (name: string, values: Line['values']): Line => ({
            name,
            place: Math.max(0, order.indexOf(name)),
            values,
          });
          const writes = of.nodes.map(({ name, writesPerSecond }) => line(name, writesPerSecond));
          const lags = [...Map.groupBy(of.edges, ({ to }) => to)].map(([name, edges]) =>
            line(
              name,
              edges[0]!.lagMs.map((_, step) => greatest(edges.map(({ lagMs }) => lagMs[step]))),
            ),
          );
          return (
            <>
              <Chart title="Writes per second" of={of} lines={writes} text={compactText} least={10} />
              <Chart title="Lag of each node" of={of} lines={lags} text={durationText} least={100} />
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}

interface ChartProps {
  readonly title: string;
  readonly of: Traffic;
  readonly lines: readonly Line[];
  readonly text: (value: number | null | undefined) => string;
  /** The y axis reaches at least this value, so that an idle cluster does not look busy. */
  readonly least: number;
}

function Chart(props: ChartProps) {
  const { title, of, text } = props;
  const lines = props.lines.toSorted((a, b) => a.place - b.place);
  const [box, size] = useSize();
  const [pointed, setPointed] = useState<number | null>(null);
  const plot = useRef<UPlot>(null);
  const times = Array.from({ length: of.steps }, (_, step) => Date.parse(of.from) + step * of.stepMs);
  const data = [times, ...lines.map(({ values }) => values)] as UPlot.AlignedData;
  useLayoutEffect(() => {
    const made = new UPlot({ ...size, ...optionsOf({ ...props, lines }, setPointed) }, data, box.current!);
    plot.current = made;
    return () => made.destroy();
  }, [useTheme(), size.width, size.height, lines.map(({ name, place }) => name + place).join()]);
  useLayoutEffect(() => plot.current!.setData(data), [of]);

  // By default, show the newest time step, or the one before it if the newest has no sample yet.
  const step = pointed ?? of.steps - (lines.some(({ values }) => values.at(-1) !== null) ? 1 : 2);
  const peaks = lines.map(({ name, values }) => `${name} ${text(greatest(values))}`);
  const summary = lines.length === 0 ? 'Nothing was measured.' : `At most: ${peaks.join(', ')}.`;
  return (
    <figure class="chart">
      <figcaption>
        <h3>{title}</h3>
        {pointed !== null && <span class="muted">{timeText(times[pointed]!).slice(11)}</span>}
      </figcaption>
      <div ref={box} class="plot" role="img" aria-label={`${title}. ${summary}`} />
      <ul class="legend">
        {lines.map(({ name, place, values }) => (
          <li key={name}>
            <span
              class={classes(place >= seriesColours && 'dashed')}
              style={{ color: `var(${seriesVariable(place)})` }}
            />
            {name} <strong>{text(values[step])}</strong>
          </li>
        ))}
        {lines.length === 0 && <li>Nothing was measured in this range.</li>}
      </ul>
    </figure>
  );
}

/** Returns the indexes of values that lie between two gaps. No line reaches them, so they are drawn as points. */
function lonePoints({ data }: UPlot, series: number): number[] {
  const values = [...data[series]!];
  return values.flatMap((value, at) =>
    value != null && values[at - 1] == null && values[at + 1] == null ? at : [],
  );
}

function optionsOf({ lines, text, least }: ChartProps, onPoint: (step: number | null) => void) {
  const axis: UPlot.Axis = {
    stroke: cssValueOf('--muted'),
    font: `11px ${cssValueOf('--font')}`,
    ticks: { show: false },
    grid: { stroke: cssValueOf('--border'), width: 1 },
  };
  const series = lines.map(({ place }): UPlot.Series => {
    const colour = cssValueOf(seriesVariable(place));
    return {
      stroke: colour,
      fill: lines.length <= 3 ? `${colour}14` : undefined,
      width: 1.6,
      dash: place >= seriesColours ? [5, 4] : [],
      points: { show: false, filter: lonePoints, size: 4, fill: colour },
    };
  });
  return {
    ms: 1,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: 'traffic' }, points: { size: 6 } },
    hooks: { setCursor: [({ cursor }) => onPoint(cursor.idx ?? null)] },
    scales: { y: { range: (_plot, _min, max) => [0, Math.max(least, 1.1 * (max ?? 0))] } },
    axes: [
      {
        ...axis,
        size: 24,
        space: 70,
        grid: { show: false },
        incrs: tickMs,
        values: (_, all) => all.map(clockText),
      },
      {
        ...axis,
        size: 50,
        space: 32,
        values: (_, all) => all.map((value) => (value === 0 ? '0' : text(value))),
      },
    ],
    series: [{}, ...series],
  } satisfies Partial<UPlot.Options>;
}

const tickMs = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720].map((count) => count * 60_000);
const clockText = (ms: number): string => timeText(ms).slice(11, 16);

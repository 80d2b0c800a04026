/**
 * Places the nodes of the drawing. They stand on a ring, those of one zone side by side, so that no line between two
 * nodes passes through a third one. All lengths are in pixels of the page: text keeps its size on a phone. Pure.
 */
export interface Point {
  readonly x: number;
  readonly y: number;
}

export interface Size {
  readonly width: number;
  readonly height: number;
}

export interface Zone {
  readonly name: string;
  /** The corners of the area around the zone's nodes. They are rounded when the area is drawn. */
  readonly outline: readonly Point[];
  readonly label: Point;
}

export interface Ring {
  readonly height: number;
  readonly card: Size;
  /** The centre of each node's card (its box in the drawing), by node name. */
  readonly places: ReadonlyMap<string, Point>;
  readonly zones: readonly Zone[];
}

/** The padding of a zone around its cards, and the height of the zone's label. */
export const zonePad = 9;
const labelHeight = 22;

function cardSize(count: number, width: number): Size {
  if (width >= 500 && count <= 4) return { width: 158, height: 64 };
  return { width: width >= 500 && count <= ringNodesMax ? 96 : count <= 4 ? 90 : 66, height: 44 };
}

type Placed = readonly { readonly name: string; readonly zone: string }[];

/** More nodes than this are drawn in rows, because a ring would have too many lines. */
export const ringNodesMax = 8;

/** `isOneOfMany`: the ring is drawn beside other rings, so it gets less height. */
export function ringOf(nodes: Placed, width: number, isOneOfMany = false): Ring {
  const count = nodes.length;
  if (count > ringNodesMax) return rowsOf(nodes, width);
  const card = cardSize(count, isOneOfMany ? 0 : width);
  const small = count > 2 ? (isOneOfMany ? 215 : 300) : 150;
  const height = (width >= 500 && !isOneOfMany) || count > 4 ? 440 : small;
  const byZone = Map.groupBy(nodes, ({ zone }) => zone);
  const ordered = [...byZone.values()].flat();
  // With an odd number of nodes, one node is at the top. With an even number above two, two nodes are.
  const first = -Math.PI / 2 - (count % 2 === 0 ? Math.PI / count : 0);
  const angles = ordered.map((_, at) => first + (2 * Math.PI * at) / count);
  const spare = Math.max(0, width - 1.5 * Math.max(440, height)) / 2;
  const margin = { x: spare + card.width / 2 + zonePad + 2, y: card.height / 2 + zonePad + labelHeight + 2 };
  const xs = spread(angles.map(Math.cos), margin.x, width - margin.x);
  const ys = spread(angles.map(Math.sin), margin.y, height - margin.y);
  const places = new Map(ordered.map(({ name }, at) => [name, { x: xs[at]!, y: ys[at]! }]));
  const zones = [...byZone].map(([name, members]) => {
    const centres = members.map((node) => places.get(node.name)!);
    return { name, ...areaOf(centres, card, height) };
  });
  return { height, card, places, zones };
}

/** The layout for many nodes: they stand in rows, and each zone begins a new row. */
function rowsOf(nodes: Placed, width: number): Ring {
  const card = { width: 90, height: 44 };
  const step = { x: card.width + 12, y: card.height + 16 };
  const perRow = Math.max(1, Math.floor((width - 2 * zonePad) / step.x));
  const places = new Map<string, Point>();
  let top = zonePad + 2;
  const zones = [...Map.groupBy(nodes, ({ zone }) => zone)].map(([name, members]): Zone => {
    const first = top + labelHeight + 8 + card.height / 2;
    const left = (width - (Math.min(perRow, members.length) - 1) * step.x) / 2;
    for (const [at, node] of members.entries())
      places.set(node.name, {
        x: left + (at % perRow) * step.x,
        y: first + Math.floor(at / perRow) * step.y,
      });
    const bottom = places.get(members.at(-1)!.name)!.y + card.height / 2;
    const from = left - card.width / 2 + 4;
    const to = width - left + card.width / 2 - 4;
    const outline = hullOf([top + 4, bottom - 4].flatMap((y) => [from, to].map((x) => ({ x, y }))));
    const label = { x: width / 2, y: top + 6 };
    top = bottom + 2 * zonePad + 12;
    return { name, outline, label };
  });
  return { height: top - zonePad - 8, card, places, zones };
}

/** Scales the values linearly, so that the smallest becomes `from` and the largest becomes `to`. */
function spread(values: readonly number[], from: number, to: number): number[] {
  const least = Math.min(...values);
  const most = Math.max(...values);
  const share = (value: number): number => (most - least < 0.01 ? 0.5 : (value - least) / (most - least));
  return values.map((value) => Math.round(from + (to - from) * share(value)));
}

/** The outline of a zone and the position of its label. The label is outside the outermost node, clear of all lines. */
function areaOf(centres: readonly Point[], card: Size, height: number): Omit<Zone, 'name'> {
  const outer = centres.reduce((a, b) =>
    Math.abs(b.y - height / 2) > Math.abs(a.y - height / 2) + 1 ? b : a,
  );
  const side = outer.y > height / 2 + 1 ? 1 : -1;
  const row = centres.filter(({ y }) => y === outer.y);
  const corners = centres.flatMap((centre) =>
    [-1, 1].flatMap((dy) => {
      const y =
        centre.y + dy * (card.height / 2 - 4 + (centre.y === outer.y && dy === side ? labelHeight : 0));
      return [-1, 1].map((dx) => ({ x: centre.x + dx * (card.width / 2 - 4), y }));
    }),
  );
  return {
    outline: hullOf(corners),
    label: { x: (row[0]!.x + row.at(-1)!.x) / 2, y: outer.y + side * (card.height / 2 + 18) },
  };
}

/** The convex hull, by Andrew's monotone chain. */
function hullOf(points: readonly Point[]): Point[] {
  const turnsLeft = (a: Point, b: Point, c: Point): boolean =>
    (b.x - a.x) * (c.y - a.y) > (b.y - a.y) * (c.x - a.x);
  const half = (sorted: readonly Point[]): Point[] => {
    const chain: Point[] = [];
    for (const point of sorted) {
      while (chain.length > 1 && !turnsLeft(chain.at(-2)!, chain.at(-1)!, point)) chain.pop();
      chain.push(point);
    }
    return chain.slice(1);
  };
  const sorted = points.toSorted((a, b) => a.x - b.x || a.y - b.y);
  return [...half(sorted), ...half(sorted.toReversed())];
}

/** The line from one card to another. It is shifted to the right, so that the opposite direction runs beside it. */
export function laneOf(from: Point, to: Point, card: Size, aside: number): readonly [Point, Point] {
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const along = { x: (to.x - from.x) / length, y: (to.y - from.y) / length };
  const shift = { x: -along.y * aside, y: along.x * aside };
  const leave = (centre: Point, sign: number): Point => {
    const until = (axis: 'x' | 'y', size: number): number =>
      (size / 2 + 3 - shift[axis] * Math.sign(sign * along[axis])) / Math.abs(along[axis]);
    const way = sign * Math.min(until('x', card.width), until('y', card.height));
    return { x: centre.x + shift.x + along.x * way, y: centre.y + shift.y + along.y * way };
  };
  return [leave(from, 1), leave(to, -1)];
}

/** The nodes in their zones, and what flows between them: as a drawing, or as tables. */
import { Database, DatabaseZap, Pencil, Vote } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Overview, OverviewEdge, OverviewNode } from '#client/index.ts';
import { Segments } from '../../parts/controls.tsx';
import { compactText, durationText, labelText, plural } from '../../parts/format.ts';
import { Badge, Card, classes, type Tone } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { setQuery, useRoute } from '../../state/route.ts';
import { greatest, seriesVariable, sum } from './figures.ts';
import { laneOf, ringNodesMax, ringOf, zonePad, type Point, type Ring, type Size } from './ring.ts';
import { useSize } from './size.ts';

const forms = [
  { value: 'drawing', label: 'Drawing' },
  { value: 'table', label: 'Table' },
] as const;

/** If `isLive` is false, the data may be stale, so the animation stops. */
export function ClusterCard({ of, isLive }: { readonly of: Overview; readonly isLive: boolean }) {
  const form = useRoute().query['form'] === 'table' ? 'table' : 'drawing';
  const choice = (
    <Segments label="Form" options={forms} value={form} onChange={(to) => setQuery({ form: to })} />
  );
  return (
    <Card title="Cluster" actions={choice} flush={form === 'table'} class={classes(!isLive && 'frozen')}>
      {form === 'table' ? <Tables of={of} /> : <Sets of={of} />}
    </Card>
  );
}

type Drawn = Pick<Overview, 'nodes' | 'edges' | 'health'>;

/**
 * Draws each replica set separately. Only the sets of the highest replication factor are drawn. The replication between
 * the sets is summarized in a sentence.
 */
function Sets({ of }: { readonly of: Overview }) {
  const sets = of.sets.filter((set) => set.replicationFactor === of.sets[0]!.replicationFactor);
  if (sets.length < 2 || of.nodes.length <= 4) return <Drawing of={of} all={of.nodes} />;
  const titleOf = (node: string): string => {
    const set = sets.find(({ nodes }) => nodes.includes(node));
    return set === undefined ? 'In no set' : `Set ${set.name}`;
  };
  const groups = [...Map.groupBy(of.nodes, ({ name }) => titleOf(name))];
  const between = of.edges.filter(({ from, to }) => titleOf(from) !== titleOf(to));
  const troubled = between.filter(({ state }) => state !== 'active');
  return (
    <>
      <div class="sets">
        {groups.map(([title, nodes]) => {
          const edges = of.edges.filter(({ from, to }) => titleOf(from) === title && titleOf(to) === title);
          return (
            <figure key={title}>
              <figcaption>{title}</figcaption>
              <Drawing of={{ nodes, edges, health: of.health }} all={of.nodes} />
            </figure>
          );
        })}
      </div>
      <p class="muted between-sets">
        {between.length === 0
          ? 'No changes flow between the sets.'
          : `${plural(between.length, 'edge joins', 'edges join')} different sets.`}
        {troubled.length > 0 && (
          <span class="bad"> Not active: {troubled.length}. The table lists them.</span>
        )}
      </p>
    </>
  );
}

const nodeTone = ({ status }: OverviewNode): Tone =>
  (({ alive: 'good', down: 'bad', joining: 'accent', leaving: 'accent' }) as Record<string, Tone>)[status] ??
  'warn';
const edgeTone = ({ state }: OverviewEdge): Tone =>
  state === 'active' ? 'good' : state === 'down' ? 'bad' : 'warn';
const roleOf = ({ name, role }: OverviewNode, { writer }: Overview['health']): string =>
  name === writer?.node ? 'writer' : role;
const rateText = (rate: number | null): string => (rate === null ? '' : `${compactText(rate)}/s`);

function description({ nodes, edges, health }: Drawn): string {
  const ofNodes = nodes.map(
    (node) => `${node.name} in ${node.zone}, ${roleOf(node, health)}, is ${node.status}.`,
  );
  const troubled = edges.filter(({ state }) => state !== 'active');
  const ofEdges = troubled.map(({ from, to, state }) => `${from} to ${to}: ${state}.`);
  return [
    ...ofNodes,
    ...ofEdges,
    `${edges.length - troubled.length} of ${edges.length} edges are active.`,
  ].join(' ');
}

/** Draws the nodes in `of`. `all` lists every node of the cluster; a node's index in it decides the node's colour. */
function Drawing({ of, all }: { readonly of: Drawn; readonly all: Overview['nodes'] }) {
  const [box, { width }] = useSize();
  const [pointed, setPointed] = useState<string>();
  const ring = ringOf(of.nodes, width, of.nodes.length < all.length);
  const isMany = of.nodes.length > ringNodesMax;
  const drawn = of.edges.filter(({ from, to }) => !isMany || [from, to].includes(pointed!));
  const links = [...Map.groupBy(drawn, ({ from, to }) => [from, to].toSorted().join(' '))];
  const isFew = all.length <= 4;
  const isPointed = ([edge]: readonly OverviewEdge[]): boolean => [edge!.from, edge!.to].includes(pointed!);
  const isNamed = (link: readonly OverviewEdge[]): boolean =>
    pointed === undefined || isMany ? isFew || link.some(({ state }) => state !== 'active') : isPointed(link);
  return (
    <div ref={box} class="drawing">
      {width > 0 && (
        <svg width={width} height={ring.height} role="img" aria-label={description(of)}>
          {ring.zones.map(({ name, outline, label }) => (
            <g key={name} class="zone">
              {[2 * zonePad + 10, 2 * zonePad + 8].map((stroke) => (
                <polygon points={outline.map(({ x, y }) => `${x},${y}`).join(' ')} stroke-width={stroke} />
              ))}
              <text {...label}>{fitted(`zone ${name}`, ring.card.width + 10, 6.2)}</text>
            </g>
          ))}
          {links.map(([key, link]) => (
            <g key={key} class={classes('link', pointed !== undefined && !isPointed(link) && 'faint')}>
              {link.map((edge) => (
                <Lane key={edge.from} edge={edge} ring={ring} aside={isFew ? 6 : 2.5} />
              ))}
            </g>
          ))}
          {links.map(([key, link]) => isNamed(link) && <LinkLabel key={key} link={link} ring={ring} />)}
          {of.nodes.map((node) => (
            <g
              key={node.name}
              onPointerEnter={() => setPointed(node.name)}
              onPointerLeave={() => setPointed(undefined)}
            >
              <NodeCard
                node={node}
                place={all.indexOf(node)}
                role={roleOf(node, of.health)}
                at={ring.places.get(node.name)!}
                size={ring.card}
              />
            </g>
          ))}
        </svg>
      )}
    </div>
  );
}

/** Shortens a text to fit the width, because SVG has no `text-overflow: ellipsis`. */
function fitted(text: string, width: number, letterWidth: number): string {
  const letters = Math.floor(width / letterWidth);
  return text.length <= letters ? text : `${text.slice(0, letters - 1)}…`;
}

/**
 * The distance between the dots that move along an edge. A higher rate of changes gives more dots, not faster ones,
 * because a change of speed would make the dots jump.
 */
const dotGap = (rate: number): number => (rate >= 1000 ? 12 : rate >= 100 ? 18 : rate >= 10 ? 36 : 72);

function Lane({ edge, ring, aside }: { edge: OverviewEdge; ring: Ring; aside: number }) {
  const [from, to] = laneOf(ring.places.get(edge.from)!, ring.places.get(edge.to)!, ring.card, aside);
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const degrees = (Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI;
  const rate = edge.state === 'down' ? 0 : (edge.changesPerSecond ?? 0);
  return (
    <g
      class={classes('lane', edgeTone(edge), rate > 0 && 'busy', aside < 4 && 'thin')}
      transform={`translate(${from.x} ${from.y}) rotate(${degrees})`}
    >
      <title>{`${edge.from} to ${edge.to}: ${edge.problem ?? edge.state}, lag ${durationText(edge.ms)}`}</title>
      <line class="track" x2={length} />
      {rate > 0 && <line class="dots" x2={length - 8} stroke-dasharray={`0 ${dotGap(rate)}`} />}
      <path d={`M${length - 5} -3.5 L${length} 0 L${length - 5} 3.5`} />
    </g>
  );
}

/** One label for both directions between two nodes. It shows the direction that is in the worse state. */
function LinkLabel({ link, ring }: { link: readonly OverviewEdge[]; ring: Ring }) {
  const edge =
    link.find(({ state }) => state === 'down') ?? link.find(({ state }) => state !== 'active') ?? link[0]!;
  const [from, to] = laneOf(ring.places.get(edge.from)!, ring.places.get(edge.to)!, ring.card, 0);
  const isLarge = ring.card.height > 50;
  const lag = durationText(greatest(link.map(({ ms }) => ms)));
  const rate = isLarge ? rateText(sum(link.map((direction) => direction.changesPerSecond))) : '';
  const texts: Record<string, string> = {
    active: rate === '' ? lag : `${rate} · ${lag}`,
    lagging: isLarge ? `lags ${lag}` : `! ${lag}`,
    down: isLarge ? '× down' : '×',
  };
  const text = texts[edge.state] ?? edge.state;
  const width = 6.3 * text.length + 14;
  // With four nodes the diagonals cross in the middle, so their labels move off the centre.
  const share = ring.places.size === 4 && from.x !== to.x && from.y !== to.y ? 0.25 : 0.5;
  const at = { x: from.x + (to.x - from.x) * share, y: from.y + (to.y - from.y) * share };
  return (
    <g class={`link-label ${edgeTone(edge)}`} transform={`translate(${at.x} ${at.y})`}>
      <rect x={-width / 2} y={-10.5} width={width} height={21} rx={10.5} />
      <text>{text}</text>
    </g>
  );
}

function NodeCard(props: { node: OverviewNode; role: string; place: number; at: Point; size: Size }) {
  const { node, role, place, at, size } = props;
  const isLarge = size.height > 50;
  const isAlive = node.status === 'alive';
  const Icon = node.status === 'down' ? DatabaseZap : node.role === 'witness' ? Vote : Database;
  const writes = isLarge ? `${compactText(node.writesPerSecond)} writes/s` : rateText(node.writesPerSecond);
  const detail = !isAlive ? labelText(node.status) : node.role === 'witness' ? 'Votes' : writes;
  const left = isLarge ? 54 : 9;
  const tagWidth = isLarge ? 6 * role.length + (role === 'writer' ? 29 : 14) : role === 'writer' ? 20 : 50;
  return (
    <g
      class={classes('node', nodeTone(node), role)}
      transform={`translate(${at.x - size.width / 2} ${at.y - size.height / 2})`}
    >
      <title>{`${node.name} in ${node.zone}: ${role}, ${node.status}`}</title>
      <rect class="body" {...size} rx={9} />
      {isLarge && (
        <g class="emblem" style={{ color: `var(${isAlive ? seriesVariable(place) : '--tone'})` }}>
          <rect x={12} y={16} width={32} height={32} rx={8} />
          <Icon x={20} y={24} size={16} />
        </g>
      )}
      <text class="name" x={left} y={size.height / 2 - 4}>
        {fitted(node.name, size.width - left - 10, 7.6)}
      </text>
      <text class="detail" x={left} y={size.height / 2 + 13}>
        {detail}
      </text>
      {role !== 'voter' && (
        <g class="tag" transform={`translate(${size.width - tagWidth - 7} ${isLarge ? -9 : -12})`}>
          <rect width={tagWidth} height={18} rx={9} />
          {role === 'writer' && <Pencil x={isLarge ? 8 : 4.5} y={3.5} size={11} />}
          {(isLarge || role !== 'writer') && (
            <text x={tagWidth / 2 + (role === 'writer' ? 7 : 0)} y={9}>
              {labelText(role)}
            </text>
          )}
        </g>
      )}
    </g>
  );
}

const stateBadge = (tone: Tone, state: string) => (
  <Badge dot tone={tone}>
    {labelText(state)}
  </Badge>
);

const edgeColumns: readonly Column<OverviewEdge>[] = [
  { title: 'Edge', cell: ({ from, to }) => `${from} to ${to}` },
  { title: 'State', cell: (edge) => stateBadge(edgeTone(edge), edge.state), sortBy: ({ state }) => state },
  { title: 'Lag', kind: 'number', cell: ({ ms }) => durationText(ms), sortBy: ({ ms }) => ms ?? -1 },
  { title: 'Changes/s', kind: 'number', cell: (edge) => compactText(edge.changesPerSecond) },
];

function Tables({ of: { nodes, edges, health, sets } }: { readonly of: Overview }) {
  const nodeColumns: readonly Column<OverviewNode>[] = [
    { title: 'Node', cell: ({ name }) => name },
    { title: 'Zone', wide: true, cell: ({ zone }) => zone },
    ...(sets.length > 1
      ? [
          {
            title: 'Set',
            cell: ({ name }: OverviewNode) => sets.find((set) => set.nodes.includes(name))?.name,
          },
        ]
      : []),
    { title: 'Role', cell: (node) => labelText(roleOf(node, health)) },
    { title: 'Status', cell: (node) => stateBadge(nodeTone(node), node.status) },
    { title: 'Writes/s', kind: 'number', cell: (node) => compactText(node.writesPerSecond) },
  ];
  return (
    <>
      <Table label="Nodes" rows={nodes} columns={nodeColumns} keyOf={({ name }) => name} />
      <Table
        label="Edges"
        rows={edges}
        columns={edgeColumns}
        keyOf={({ from, to }) => `${from} ${to}`}
        empty={null}
      />
    </>
  );
}

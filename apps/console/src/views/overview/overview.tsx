/** The cluster at a glance. It polls one API operation for the current state, and another for the charts. */
import './overview.css';
import type { Health, Overview } from '#client/index.ts';
import { Command } from '../../parts/code.tsx';
import { Loaded, Notice, toneIcons } from '../../parts/feedback.tsx';
import { bytesText, compactText, countText, durationText, plural } from '../../parts/format.ts';
import { Card, Facts, Page, Stat, Stats } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';
import { FirstVisit } from '../tour/first-visit.tsx';
import { TrafficCard } from './charts.tsx';
import { ClusterCard } from './drawing.tsx';
import { greatest, sum, healthTones } from './figures.ts';
import { Problems } from './problems.tsx';
import { sentence } from './sentence.ts';

/** A caller without the right to see the nodes gets only the health. */
type Seen = Overview | Pick<Overview, 'health'>;

export function OverviewView() {
  const seen = useLoad<Seen>(
    async (options) =>
      may('getOverview')
        ? client.cluster.overview(options)
        : { health: await client.cluster.health(options) },
    [],
    { everyMs: 2000 },
  );
  return (
    <Page title="Overview">
      <FirstVisit />
      <Loaded of={seen} lines={8}>
        {(now) => (
          <>
            <Sentence health={now.health} nodes={'nodes' in now ? now.nodes : []} />
            <Unavailable all={now.health.unavailable ?? []} />
            {'nodes' in now && <KeyFigures of={now} />}
            <Problems problems={now.health.problems} />
            <LostWrites all={now.health.lostWrites ?? []} />
            <LocalTables tables={now.health.localTables ?? []} />
            {'nodes' in now && (
              <div class="glance">
                <ClusterCard of={now} isLive={seen.error === undefined} />
                <TrafficCard nodes={now.nodes.map(({ name }) => name)} />
              </div>
            )}
            {'ports' in now && <Addresses ports={now.ports} />}
            {now.health.searchMemory && <SearchMemory {...now.health.searchMemory} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Unavailable({ all }: { readonly all: NonNullable<Health['unavailable']> }) {
  if (all.length === 0) return null;
  return (
    <Notice tone="bad" title="What does not work now">
      {all.map(({ what }) => (
        <p key={what}>{what}</p>
      ))}
    </Notice>
  );
}

function LostWrites({ all }: { readonly all: NonNullable<Health['lostWrites']> }) {
  if (all.length === 0) return null;
  const each = all.map(
    ({ collection, count, perMinute }) => `${collection} ${count} (${perMinute} per minute)`,
  );
  return <p>Writes that were lost in conflicts in the last 5 minutes: {each.join(', ')}.</p>;
}

function SearchMemory({ bytes, bytesMax, collections }: NonNullable<Health['searchMemory']>) {
  const largest = collections.toSorted((a, b) => b.bytes - a.bytes).slice(0, 5);
  return (
    <p class="muted">
      This gateway uses {bytesText(bytes)} of its {bytesText(bytesMax)} for searches:{' '}
      {largest.map((codes) => `${codes.collection} ${bytesText(codes.bytes)}`).join(', ')}
      {collections.length > largest.length && ', and others'}.
    </p>
  );
}

function LocalTables({ tables }: { readonly tables: NonNullable<Health['localTables']> }) {
  if (tables.length === 0) return null;
  const names = tables.map(({ table, isDeclared }) => (isDeclared ? `${table} (declared local)` : table));
  return <p>These tables of attached schemas are not replicated: {names.join(', ')}.</p>;
}

function Sentence({ health, nodes }: { readonly health: Health; readonly nodes: Overview['nodes'] }) {
  const tone = healthTones[health.status];
  const Icon = toneIcons[tone];
  return (
    <p class="sentence">
      <Icon class={tone} />
      {sentence(health, nodes)}
    </p>
  );
}

/** A cluster without the SQL port or a leased collection needs no writer. */
function writerText({ writer }: Health): string {
  if (writer === undefined) return '';
  if (writer.node === null) return ' · no writer';
  return ` · ${writer.node} ${writer.open ? 'is the writer' : 'opens as the writer'}`;
}

function Addresses({ ports: { grpc, sql } }: Pick<Overview, 'ports'>) {
  const { origin, hostname } = location;
  return (
    <Card
      title="Connect"
      description="The addresses of this gateway. Behind a proxy or in a container, the ports may differ."
    >
      <Facts
        of={{
          HTTP: <Command plain text={origin} />,
          gRPC: <Command plain text={`${hostname}:${grpc}`} />,
          SQL:
            sql === null ? (
              'The SQL port is closed. To open it, start the gateway with PGQUORUM_SQL_ROLES.'
            ) : (
              <Command plain text={`${hostname}:${sql}`} />
            ),
        }}
      />
    </Card>
  );
}

function KeyFigures({ of: { health, nodes, edges, collections } }: { readonly of: Overview }) {
  const zones = new Set(nodes.map(({ zone }) => zone)).size;
  const running = edges.filter(({ state }) => state !== 'down');
  const lagMs = greatest(running.map(({ ms }) => ms));
  const slowest = running.find(({ ms }) => ms === lagMs);
  const stopped = edges.length - running.length;
  const idle = stopped > 0 ? 'on the edges that run' : 'nothing waits';
  const replicas = sum(nodes.map((node) => node.shards));
  const deadLetters = sum(nodes.map((node) => node.deadLetters));
  return (
    <Stats>
      <Stat
        label="Nodes up"
        value={`${health.healthyNodes} of ${health.totalNodes}`}
        tone={health.healthyNodes < health.totalNodes ? healthTones[health.status] : undefined}
        hint={`${plural(zones, 'zone')}${writerText(health)}`}
      />
      <Stat
        label="Writes"
        value={<Rate of={sum(nodes.map((node) => node.writesPerSecond))} />}
        hint="rows, on all nodes"
      />
      <Stat
        label="Replicated"
        value={<Rate of={sum(edges.map((edge) => edge.changesPerSecond))} />}
        hint={
          stopped > 0
            ? `${stopped} of ${edges.length} edges are down`
            : `over ${plural(edges.length, 'edge')}`
        }
      />
      <Stat
        label="Lag"
        value={durationText(lagMs)}
        tone={slowest?.state === 'lagging' ? 'warn' : undefined}
        hint={lagMs ? `${slowest!.from} to ${slowest!.to}` : lagMs === null ? 'no edge runs' : idle}
      />
      <Stat
        label="Collections"
        value={countText(collections)}
        hint={replicas === null ? undefined : plural(replicas, 'shard replica')}
      />
      <Stat
        label="Open conflicts"
        value={countText(greatest(nodes.map((node) => node.openConflicts)))}
        hint={deadLetters === null ? undefined : plural(deadLetters, 'dead letter')}
      />
    </Stats>
  );
}

const Rate = ({ of }: { readonly of: number | null }) => (
  <>
    {compactText(of)}
    {of !== null && <small class="unit">/s</small>}
  </>
);

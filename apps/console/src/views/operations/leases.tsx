/** The leases that are held, and who waits for them. */
import { KeyRound } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { LeaseInfo } from '#client/index.ts';
import { Button, Field, Segments } from '../../parts/controls.tsx';
import { confirm } from '../../parts/dialog.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { dash, durationText } from '../../parts/format.ts';
import { Ago, Card } from '../../parts/layout.tsx';
import { usePages } from '../../parts/pages.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { client, may } from '../../state/session.ts';
import { OperationsPage } from './common.tsx';

const ownPrefix = 'pgquorum:';
const owners = [
  { value: '', label: 'Applications' },
  { value: ownPrefix, label: 'pgquorum' },
];

export function LeasesView() {
  const [owner, setOwner] = useState('');
  const [typed, setTyped] = useState('');
  const prefix = `${owner}${typed.trim()}` || undefined;
  const { load, footer } = usePages(
    (page, options) => client.leases.list({ prefix, ...page }, options),
    [prefix],
    2000,
  );
  return (
    <OperationsPage
      title="Leases"
      description="A lease has one holder in the whole cluster, as long as it is renewed."
    >
      <Card flush>
        <div class="bar">
          <Segments label="Held by" value={owner} options={owners} onChange={setOwner} />
          <Field
            type="search"
            label="Resource"
            hideLabel
            placeholder="Begins with…"
            value={typed}
            onChange={setTyped}
          />
        </div>
        <Loaded of={load}>{({ items }) => <Leases leases={items} />}</Loaded>
        {footer}
      </Card>
    </OperationsPage>
  );
}

const Leases = ({ leases }: { readonly leases: readonly LeaseInfo[] }) => (
  <Table
    label="Leases"
    rows={leases}
    keyOf={({ resource }) => resource}
    empty={
      <Empty icon={KeyRound} title="No such lease is held">
        Try one: <code>pgquorum lease run nightly -- sleep 60</code>
      </Empty>
    }
    columns={[
      { title: 'Resource', cell: ({ resource }) => <strong class="job-cell">{resource}</strong> },
      { title: 'Holder', cell: ({ holder }) => holder },
      { title: 'Waiting', wide: true, cell: ({ waiting }) => waiting.join(', ') || dash },
      { title: 'Acquired', wide: true, cell: ({ since }) => <Ago time={since} /> },
      { title: 'TTL', kind: 'number', wide: true, cell: ({ ttlMs }) => durationText(ttlMs) },
      { title: 'Epoch', kind: 'number', wide: true, cell: ({ epoch }) => epoch },
      may('releaseLease') && {
        title: 'Actions',
        kind: 'actions',
        cell: (lease) =>
          !lease.resource.startsWith(ownPrefix) && (
            <Button small label={`Release ${lease.resource}`} onClick={() => askToRelease(lease)}>
              Release
            </Button>
          ),
      },
    ]}
  />
);

const askToRelease = ({ resource, holder, epoch, waiting: [next] }: LeaseInfo): void =>
  confirm({
    title: `Release ${resource}?`,
    text: `${holder} loses the lease, and writes that name it are refused.${next ? ` ${next} gets it next.` : ''}`,
    action: 'Release the lease',
    danger: true,
    run: async () => {
      const { kind } = await client.leases.release(resource, epoch);
      toast(kind === 'lost' ? `${holder} had already lost ${resource}.` : `${resource} is released.`);
    },
  });

/** Compares the nodes, and repairs what differs. */
import { ShieldCheck } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { VerifyRequest } from '#client/index.ts';
import { Button, Checkbox, Select } from '../../parts/controls.tsx';
import { confirm } from '../../parts/dialog.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { Card } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';
import { CancelButton, mayCancel, oneOrAll, OperationsPage, useCollections } from './common.tsx';
import { JobTable, useJobs } from './jobs.tsx';
import { JobReport, jobSubject } from './reports.tsx';

export function VerificationView() {
  const { load, footer } = useJobs({ kind: 'verify' });
  return (
    <OperationsPage
      title="Verification"
      description="Replicators compare the versions of all rows in the background. Here you can compare at once."
    >
      <Start />
      <Loaded of={load}>
        {({ items: [latest, ...earlier] }) =>
          latest === undefined ? (
            <Card>
              <Empty icon={ShieldCheck} title="No verification was started this week" />
            </Card>
          ) : (
            <>
              <Card
                title="Report"
                description={jobSubject(latest)}
                actions={mayCancel(latest) && <CancelButton small job={latest} />}
              >
                <JobReport job={latest} />
              </Card>
              <Card flush title="Earlier verifications">
                <JobTable
                  label="Earlier verifications"
                  jobs={earlier}
                  empty={<p class="bar muted">None.</p>}
                />
                {footer}
              </Card>
            </>
          )
        }
      </Loaded>
    </OperationsPage>
  );
}

function Start() {
  const collections = useCollections().map(({ name }) => name);
  const nodes =
    useLoad((options) => client.cluster.nodes(options), [], { when: may('listNodes') }).data ?? [];
  const [collection, setCollection] = useState('');
  const [repair, setRepair] = useState('none');
  const [deep, setDeep] = useState(false);
  const repairs = [
    { value: 'none', label: 'Only report' },
    { value: 'merge', label: 'Merge, as replication would' },
    ...nodes.map(({ id }) => ({ value: `prefer:${id}`, label: `Overwrite with the rows of ${id}` })),
  ];
  return (
    <Card title="Compare the nodes">
      <div class="row bottom">
        <Select
          label="Collection"
          value={collection}
          options={oneOrAll(collections)}
          onChange={setCollection}
        />
        <Select label="Repair" value={repair} options={repairs} onChange={setRepair} />
        <Button kind="primary" onClick={() => start({ collection: collection || undefined, deep, repair })}>
          Start verification
        </Button>
      </div>
      <Checkbox
        label="Also compare the values of rows"
        hint="This reads every row. It finds rows that were written with triggers disabled."
        checked={deep}
        onChange={setDeep}
      />
    </Card>
  );
}

function start(request: VerifyRequest): unknown {
  const run = () => client.replication.verify(request);
  const [, node] = request.repair!.split(':');
  if (node === undefined) return run();
  return confirm({
    title: `Overwrite the other nodes with ${node}?`,
    text:
      `Wherever the nodes differ in ${request.collection ?? 'any collection'}, the row of ${node} then stands ` +
      `everywhere. A row that ${node} does not have is deleted everywhere.`,
    action: 'Overwrite',
    typed: node,
    run,
  });
}

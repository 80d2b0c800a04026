/** One conflict, and the actions that decide it. Each action sends the row version that the user has seen. */
import { Check, Pencil, Undo2 } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Collection, Conflict } from '#client/index.ts';
import { Command } from '../../parts/code.tsx';
import { Button, Field } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Loaded, Notice } from '../../parts/feedback.tsx';
import { labelText } from '../../parts/format.ts';
import { Ago, Badge, Card, Facts, Page, type Tone } from '../../parts/layout.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { href, useRoute } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { columnOf, Comparison, rowsOf, winnerStands, type Compared } from './comparison.tsx';
import { objectOf } from '#core/conflicts/records/differences.ts';

export const kindTexts: Readonly<Record<string, string>> = {
  'update-update': 'Two updates',
  'insert-insert': 'Two inserts',
  'update-delete': 'Update beat delete',
  'delete-update': 'Delete beat update',
  'delete-delete': 'Two deletes',
  returned: 'Arrived after a purge',
  replaced: 'Replaced by a restore',
  clash: 'Lost a clash of unique values',
};

const stateTones: Readonly<Record<string, Tone>> = { open: 'warn', resolved: 'good', restored: 'accent' };

export const StateBadge = ({ state }: { readonly state: string }) => (
  <Badge dot tone={stateTones[state]}>
    {labelText(state)}
  </Badge>
);

export function ConflictPage({ id, collections }: { id: string; collections: readonly Collection[] }) {
  const load = useLoad((options) => client.conflicts.get(id, options), [id], { everyMs: 4000 });
  const { data: conflict } = load;
  const collection = collections.find(({ name }) => name === conflict?.collection);
  return (
    <Page
      title={conflict?.key ?? 'Conflict'}
      parent={{ title: 'Conflicts', href: href(['conflicts'], useRoute().query) }}
      badges={conflict && <StateBadge state={conflict.state} />}
      description={conflict && `${kindTexts[conflict.kind] ?? conflict.kind}, in ${conflict.collection}`}
      actions={
        conflict &&
        may('restoreConflict', conflict.collection) && (
          <Decisions conflict={conflict} collection={collection} />
        )
      }
    >
      <Loaded of={load} lines={6}>
        {(found) => (
          <>
            <Remarks conflict={found} />
            <Comparison conflict={found} collection={collection} />
            <Details conflict={found} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

const Remarks = ({ conflict }: { readonly conflict: Conflict }) => (
  <>
    {conflict.attempt && (
      <Notice tone="warn" title={`The resolver ${conflict.attempt.resolver} has failed`}>
        {conflict.attempt.error}
      </Notice>
    )}
    {conflict.current && !winnerStands(conflict) && (
      <Notice>
        The row has been written since version {conflict.winner.text} won. The loser is compared with the row
        as it is now.
      </Notice>
    )}
  </>
);

const Details = ({ conflict }: { readonly conflict: Conflict }) => (
  <Card title="Record">
    <Facts
      of={{
        Found: <Ago time={conflict.foundAt} />,
        Closed: conflict.state === 'open' ? undefined : <Ago time={conflict.stateAt} />,
        'Decided by': `${conflict.decidedBy}: ${conflict.reason}`,
        Collection: <a href={href(['collections', conflict.collection])}>{conflict.collection}</a>,
        Shard: conflict.shard,
      }}
    />
    <Command text={`pgquorum conflicts show ${conflict.id}`} />
  </Card>
);

const asSeen = ({ current }: Conflict) => ({ ifMatch: current?.version.text });

function Decisions({ conflict, collection }: Compared) {
  const [edited, setEdited] = useState<Conflict>();
  const { id, key, loser, current, state } = conflict;
  const keepLabel = winnerStands(conflict) ? 'Keep winner' : 'Keep current row';
  const rows = rowsOf(conflict);
  const column = columnOf(collection, 'metadata');
  const restore = (): void =>
    confirm({
      title: `Restore the loser of ${key}?`,
      text:
        `${loser.deleted ? 'The row is deleted' : 'The losing row is written again'} on all its nodes. ` +
        'The current row becomes a conflict record, so you can get it back.',
      action: 'Restore loser',
      danger: loser.deleted,
      run: () =>
        client.conflicts.restore(id, asSeen(conflict)).then(() => toast(`The loser of ${key} is restored.`)),
    });
  // Keeping a deleted row must send `deleted: true`. Otherwise the gateway would write the losing row again.
  const keep = (): void =>
    confirm({
      title: `Resolve the conflicts of ${key}?`,
      text:
        `The row stays ${current?.deleted ? 'deleted' : 'as it is'}, and all its open conflicts are closed. ` +
        'Their losers can be restored until closed records expire.',
      action: keepLabel,
      run: () => resolve(conflict, current?.deleted ? { deleted: true } : {}),
    });
  return (
    <>
      {state === 'open' && column !== null && (rows.loser ?? rows.winner) !== null && (
        <Button icon={Pencil} onClick={() => setEdited(conflict)}>
          Edit and resolve
        </Button>
      )}
      {state === 'open' && (
        <Button icon={Check} onClick={keep}>
          {keepLabel}
        </Button>
      )}
      <Button kind={state === 'restored' ? 'default' : 'primary'} icon={Undo2} onClick={restore}>
        Restore loser
      </Button>
      {edited && <Editor conflict={edited} column={column!} onClose={() => setEdited(undefined)} />}
    </>
  );
}

async function resolve(conflict: Conflict, resolution: object): Promise<void> {
  await client.conflicts.resolve(conflict.id, resolution, asSeen(conflict));
  toast(`The conflicts of ${conflict.key} are resolved.`);
}

function Editor({ conflict, column, onClose }: { conflict: Conflict; column: string; onClose: () => void }) {
  const rows = rowsOf(conflict);
  const textOf = (side: keyof typeof rows): string =>
    JSON.stringify(objectOf(rows[side]?.[column]) ?? {}, null, 2);
  const [text, setText] = useState(textOf(rows.winner ? 'winner' : 'loser'));
  const metadata = objectOf(text);
  return (
    <Dialog
      wide
      title={`Edit and resolve ${conflict.key}`}
      description={
        conflict.current?.deleted
          ? 'The row is deleted now. The losing row comes back with this metadata.'
          : 'This replaces the metadata of the row. Its other columns stay as they are.'
      }
      onClose={onClose}
      submit={{
        label: 'Resolve',
        disabled: metadata === undefined,
        run: () => resolve(conflict, { metadata }),
      }}
    >
      <Field
        label="Metadata"
        mono
        lines={14}
        value={text}
        onChange={setText}
        error={metadata ? undefined : 'Enter a JSON object.'}
      />
      <div class="row">
        {(['loser', 'winner'] as const).map(
          (side) =>
            rows[side] && (
              <Button key={side} small onClick={() => setText(textOf(side))}>
                Start from the {side}
              </Button>
            ),
        )}
      </div>
    </Dialog>
  );
}

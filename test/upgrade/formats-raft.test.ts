/** The entries, snapshots and messages of the Raft log of version 1. */
import { expect, test } from '@jest/globals';
import type pg from 'pg';
import { ControlMachine } from '#core/topology/control/machine.pg.ts';
import { beginTopology, readTopology } from '#core/topology/control/tables.pg.ts';
import { commandOf, commandVersions } from '#core/topology/cluster-version.ts';
import { fromSnapshot, snapshotOf } from '#core/topology/snapshot.ts';
import { noTopology } from '#core/topology/topology.ts';
import { PostgresRaftStorage } from '#core/raft/storage.pg.ts';
import { decode, encode } from '#core/raft/wire.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { golden, plain } from './golden.ts';
import { sampleEntries, sampleEnvelopes } from './sample-raft.ts';

interface Member {
  readonly client: pg.Client;
  readonly machine: ControlMachine;
}

async function onMember<T>(work: (member: Member) => Promise<T>): Promise<T> {
  await using fresh = await freshNodes({ count: 1 });
  return await withClient(fresh.nodes[0]!.url, async (client) => {
    await beginTopology(client, noTopology, { cluster: fresh.cluster, name: 'a', member: 1 });
    return work({ client, machine: new ControlMachine(client, { topology: 0, leases: 0, transactions: 0 }) });
  });
}

const writtenRows = () =>
  onMember(async ({ client }) => {
    const storage = new PostgresRaftStorage({ client }, 1);
    await storage.open();
    await storage.write({ replaceFrom: 1, entries: sampleEntries });
    const sql = `select index, term, kind, convert_from(data, 'utf8') as data from pgquorum.raft_entry order by index`;
    return (await client.query<{ kind: string; data: string }>(sql)).rows;
  });
const goldenRows = () => golden('raft-entries.jsonl', writtenRows);

/** Opens a log that has the golden rows. Returns its entries, and the snapshot after each command. */
async function applyGolden({ client, machine }: Member) {
  await client.query(
    `insert into pgquorum.raft_entry (index, term, kind, data) select index, term, kind, convert_to(data, 'utf8')
     from json_to_recordset($1) as r (index bigint, term bigint, kind text, data text)`,
    [JSON.stringify(await goldenRows())],
  );
  const { entries } = (await new PostgresRaftStorage({ client }, 1).open())!;
  const snapshots: Uint8Array[] = [];
  for (const entry of entries.filter((candidate) => candidate.kind === 'data')) {
    await machine.apply(entry.data, entry.index);
    snapshots.push(machine.snapshot());
  }
  return { entries, snapshots };
}

/** The state in a snapshot. Keeps only the last refusal code of the history, because its messages may be reworded. */
function stateOf(snapshot: Uint8Array): unknown {
  const { topology, leases, transactions } = fromSnapshot(snapshot);
  const refusal = [...topology.history.values()].at(-1)!.refusal?.code ?? null;
  const state = snapshotOf({ ...topology, history: new Map() }, leases, transactions);
  return { refusal, state: JSON.parse(state.toString()) as unknown };
}

test('the golden log has every command of version 1, and entries are written with the same bytes', async () => {
  const rows = await goldenRows();
  expect(await writtenRows()).toEqual(rows);
  const kinds = rows
    .filter(({ kind }) => kind === 'data')
    .map(({ data }) => commandOf(JSON.parse(data) as Parameters<typeof commandOf>[0]).kind);
  const ofVersion = Object.entries(commandVersions).filter(([, version]) => version === 1);
  expect(new Set(kinds)).toEqual(new Set(ofVersion.map(([kind]) => kind)));
});

test('each entry of version 1 is read, and leads to the same state', async () => {
  const { entries, snapshots } = await onMember(applyGolden);
  expect(plain(entries)).toEqual(plain(sampleEntries));
  expect(snapshots.map(stateOf)).toEqual(await golden('raft-states.jsonl', () => snapshots.map(stateOf)));
});

test('a snapshot of version 1 is restored, and written again as it was', async () => {
  const parsed = (snapshot: Uint8Array): unknown => JSON.parse(Buffer.from(snapshot).toString());
  const [snapshot] = await golden('raft-snapshot.jsonl', async () => [
    parsed((await onMember(applyGolden)).snapshots.at(-1)!),
  ]);
  await onMember(async ({ client, machine }) => {
    await machine.restore(Buffer.from(JSON.stringify(snapshot)));
    expect(parsed(machine.snapshot())).toEqual(snapshot);
    expect(await readTopology(client)).toEqual(machine.topology);
  });
});

test('the messages of version 1 are read, and written with the same bytes', async () => {
  const texts = await golden('raft-messages.jsonl', () => sampleEnvelopes.map(encode));
  expect(plain(texts.map(decode))).toEqual(plain(sampleEnvelopes));
  expect(sampleEnvelopes.map(encode)).toEqual(texts);
});

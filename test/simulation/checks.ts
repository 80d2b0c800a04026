/**
 * The invariants of the simulation: for one key on one node at any time, and for all nodes after all changes have
 * arrived. The message of a failed check names the guarantee, such as "convergent".
 */
import { dotText } from '#core/model/clocks/dot.ts';
import { covers, emptyClock, join, type Clock } from '#core/model/clocks/clock.ts';
import { isOperation } from '#core/model/versioning/merge.ts';
import { valuesOf } from '#core/model/crdt/values.ts';
import type { NeededRow } from '#core/replication/apply/target/outcomes.ts';
import { keyOf } from './message.ts';
import { incarnationsAlive, outcomeOf, valuesOf as fieldsOf, winnerOf, type ModelWrite } from './model.ts';
import { fieldTypes, type SimNode } from './node.ts';
import { shownChange } from './shown.ts';
import type { World } from './world.ts';

export class Violation extends Error {}

function hold(condition: boolean, where: string, what: () => string): void {
  if (!condition) throw new Violation(`${where}: ${what()}`);
}

const sorted = (ids: Iterable<string>): string => [...ids].sort().join(' ');
const clockText = (clock: Readonly<Record<string, number>>): string =>
  sorted(Object.entries(clock).map(([origin, counter]) => `${origin}.${counter}`));

/** The greatest counter of each origin in the given writes. */
function vectorOf(ids: Iterable<string>): string {
  const vector: Record<string, number> = {};
  for (const id of ids) {
    const [origin, counter] = id.split('.') as [string, string];
    vector[origin] = Math.max(vector[origin] ?? 0, Number(counter));
  }
  return clockText(vector);
}

/** Whether the write was purged with its key, because it is a delete that all nodes had. */
const isPurgedIn = (node: SimNode, { version }: ModelWrite): boolean =>
  version.deleted && covers(node.horizon.clock, version.dot);

/**
 * Compares what a key has seen with the writes that the model knows. They may differ only up to the purge horizon. The
 * key has seen less if it was purged here. It has seen more if it was inserted after a purge, because such an insert
 * counts as having seen everything up to the horizon.
 */
function isAlikeButPurged(world: World, node: SimNode, seen: Clock, ids: Iterable<string>): boolean {
  const counters: Record<string, number> = {};
  for (const id of ids) {
    const [origin, counter] = id.split('.').map(Number) as [number, number];
    counters[origin] = Math.max(counters[origin] ?? 0, counter);
  }
  const raised = world.nodes.reduce((all, { horizon }) => join(all, horizon.clock), emptyClock);
  return (
    Object.keys(seen).every(
      (origin) => seen[origin]! <= Math.max(counters[origin] ?? 0, raised[origin] ?? 0),
    ) &&
    Object.keys(counters).every(
      (origin) =>
        (seen[origin] ?? 0) >= counters[origin]! || counters[origin]! <= (node.horizon.clock[origin] ?? 0),
    )
  );
}

/**
 * Lists the versions that arrived again after a purge and were then restored. Other conflict records are left out,
 * because not every node has seen every conflict.
 */
const returnedOf = (node: SimNode, key: string): string[] =>
  [...node.recordsOf(key).values()]
    .filter(({ kind, state }) => kind === 'returned' && state === 'restored')
    .map(({ loser }) => dotText(loser.dot));

export function checkKey(world: World, node: SimNode, key: string): void {
  const where = `key ${key} on node ${node.number}`;
  const model = world.model(node, key);
  const stored = node.versions.get(key);
  const expected = winnerOf(world.ledger, key, model.live);
  const winner = stored === undefined ? null : dotText(stored.version.dot);
  // The model never purges, so it still has a tombstone for a key that the node has purged.
  if (stored === undefined && expected !== null && isPurgedIn(node, expected)) {
    hold(!node.rows.has(key), where, () => 'a deleted key is alive');
    return;
  }
  hold(
    winner === (expected?.id ?? null),
    where,
    () => `the winner is ${winner}, the naive model says ${expected?.id}`,
  );
  if (stored === undefined || expected === null) return;
  hold(
    clockText(stored.seen) === vectorOf(model.known) ||
      isAlikeButPurged(world, node, stored.seen, model.known),
    where,
    () => `seen is ${clockText(stored.seen)}, the naive model says ${vectorOf(model.known)}`,
  );
  hold(node.rows.has(key) === !stored.version.deleted, where, () =>
    stored.version.deleted ? 'a deleted key is alive' : 'a live key has no row',
  );
  hold(
    (node.rows.get(key) ?? null) === expected.row,
    where,
    () => `the row is ${node.rows.get(key)}, its write made ${expected.row}`,
  );
  for (const id of model.known) {
    if (world.ledger.operationsOf(key).has(id)) continue;
    const write = world.ledger.get(key, id);
    hold(
      write.id === winner || !write.history.has(winner!),
      where,
      () => `causal: ${winner} stands although ${id}, which had seen it, was merged`,
    );
  }
  const open = node.openRecords(key).filter(({ loser }) => !isOperation(loser));
  const losers = [...model.live].filter((id) => id !== expected.id);
  hold(
    sorted(open.map((record) => dotText(record.loser.dot))) === sorted(losers),
    where,
    () =>
      `open records are [${sorted(open.map((record) => dotText(record.loser.dot)))}], the naive model says ` +
      `[${sorted(losers)}]`,
  );
  for (const record of node.recordsOf(key).values()) {
    if (isOperation(record.loser)) {
      hold(
        world.ledger
          .of(key)
          .values()
          .some(({ row }) => row !== null && row === record.row),
        where,
        () =>
          `nothing lost: the record of operation ${dotText(record.loser.dot)} holds ${record.row}, which nobody wrote`,
      );
      continue;
    }
    const write = world.ledger.get(key, dotText(record.loser.dot));
    hold(
      record.row === write.row,
      where,
      () =>
        `nothing lost: the record of ${write.id} holds the row ${record.row}, the write made ${write.row}`,
    );
  }
  if (world.oneWriter)
    hold(
      [...node.recordsOf(key).values()].every(({ kind }) => kind === 'returned' || kind === 'replaced'),
      where,
      () => 'a key with one writer has a conflict record',
    );
}

/**
 * If a key has one writer, its changes arrive in order. So the target always has the base of a delta, and never needs
 * to fetch a row.
 */
export function checkNeeded(world: World, node: SimNode, [needed]: readonly NeededRow[]): void {
  if (needed === undefined) return;
  const where = `key ${keyOf(needed.change)} on node ${node.number}`;
  hold(!world.oneWriter, where, () => `a key with one writer needs the row of ${shownChange(needed.change)}`);
}

/** When all links are up, nothing may stay parked. Only unacknowledged writes of a lost node may be dead letters. */
export function checkLeftOver({ network, acknowledged }: World): void {
  for (const { from, to, parked, deadLetters } of network.edges) {
    if (to === network.lost) continue;
    const where = `edge ${from.number} -> ${to.number} at the end`;
    hold(parked.length === 0, where, () => `${parked.length} transactions stay parked`);
    for (const { change } of deadLetters.flatMap(({ sent }) => sent))
      hold(
        from === network.lost &&
          change.kind === 'write' &&
          (change.seen ?? change.version.clock)[from.number as number]! > acknowledged,
        where,
        () => `${shownChange(change)} is a dead letter, although a node has applied it`,
      );
  }
}

/** After a node is lost, the others must agree, and must have everything that was acknowledged. */
export function checkSurvivors(world: World): void {
  const { lost } = world.network;
  const survivors = world.nodes.filter((node) => node !== lost);
  const stateOf = (node: SimNode, key: string): string => {
    const version = node.versions.get(key)?.version;
    const open = node.openRecords(key).filter(({ loser }) => !isOperation(loser));
    const winner =
      version === undefined || version.deleted
        ? 'no row'
        : `${dotText(version.dot)} ${JSON.stringify(valuesOf(version.crdt, fieldTypes))}`;
    return `${winner}, open [${sorted(open.map(({ loser }) => dotText(loser.dot)))}]`;
  };
  for (const key of world.keys)
    for (const node of survivors) {
      checkKey(world, node, key);
      const where = `key ${key} on node ${node.number} at the end`;
      const own = stateOf(node, key);
      const first = stateOf(survivors[0]!, key);
      hold(
        own === first,
        where,
        () => `convergent: it has ${own}, node ${survivors[0]!.number} has ${first}`,
      );
      for (const id of [...world.ledger.of(key).keys(), ...world.ledger.operationsOf(key).keys()]) {
        const [origin, counter] = id.split('.').map(Number) as [number, number];
        hold(
          world.model(node, key).known.has(id) || (origin === lost!.number && counter > world.acknowledged),
          where,
          () => `durable: ${id} was acknowledged, but has not arrived`,
        );
      }
    }
}

export function checkEnd(world: World): void {
  for (const key of world.keys) {
    const writes = [...world.ledger.of(key).values()];
    const outcome = outcomeOf(writes);
    const first = world.nodes[0]!;
    for (const node of world.nodes) {
      checkKey(world, node, key);
      const where = `key ${key} on node ${node.number} at the end`;
      if (outcome.winner === null) continue;
      const stored = node.versions.get(key);
      const alike = node.isPurged(key) || first.isPurged(key) ? undefined : first.versions.get(key);
      hold(
        stored === undefined || alike === undefined || clockText(stored.seen) === clockText(alike.seen),
        where,
        () =>
          `convergent: seen is ${clockText(stored!.seen)}, on node ${first.number} ${clockText(alike!.seen)}`,
      );
      hold(
        lastStates(node, key) === lastStates(first, key),
        where,
        () =>
          `convergent: last states are [${lastStates(node, key)}], on node ${first.number} [${lastStates(first, key)}]`,
      );
      hold(
        sorted(returnedOf(node, key)) === sorted(returnedOf(first, key)),
        where,
        () =>
          `convergent: returned are [${sorted(returnedOf(node, key))}], on node ${first.number} ` +
          `[${sorted(returnedOf(first, key))}]`,
      );
      if (stored === undefined && isPurgedIn(node, outcome.winner)) continue;
      hold(
        stored !== undefined && dotText(stored.version.dot) === outcome.winner.id,
        where,
        () =>
          `convergent: the winner is ${stored && dotText(stored.version.dot)}, of all writes it should be ` +
          `${outcome.winner!.id}`,
      );
      const all = [...writes.map((write) => write.id), ...world.ledger.operationsOf(key).keys()];
      hold(
        clockText(stored!.seen) === vectorOf(all) || isAlikeButPurged(world, node, stored!.seen, all),
        where,
        () => `convergent: seen is ${clockText(stored!.seen)}, not all writes and operations`,
      );
      const closed = new Set(
        [...node.recordsOf(key).values()]
          .filter((record) => record.state !== 'open')
          .map((record) => dotText(record.loser.dot)),
      );
      const expectedOpen = sorted(outcome.losers.map((write) => write.id).filter((id) => !closed.has(id)));
      const open = sorted(
        node
          .openRecords(key)
          .filter(({ loser }) => !isOperation(loser))
          .map((record) => dotText(record.loser.dot)),
      );
      hold(
        open === expectedOpen,
        where,
        () => `nothing lost: open records are [${open}], of all writes they should be [${expectedOpen}]`,
      );
      for (const id of world.closedByWrite.get(key) ?? [])
        hold(
          closed.has(id),
          where,
          () =>
            `nothing lost: the loser ${id} was closed by a write or a call, but has no closed record here`,
        );
      checkFields(world, node, key);
      for (const write of writes)
        hold(
          accounted(world, node, key, write),
          where,
          () => `nothing lost: the write ${write.id} is not current, nor overwritten, nor in a record`,
        );
    }
  }
}

/**
 * Counters must be the sum of their operations. Sets must have all elements except those that were removed by an
 * operation which had seen them. No operation may be lost silently.
 */
function checkFields(world: World, node: SimNode, key: string): void {
  const where = `key ${key} on node ${node.number} at the end`;
  const { version } = node.versions.get(key)!;
  const expected = fieldsOf(world.ledger, key);
  if (!version.deleted) {
    const found = valuesOf(version.crdt, fieldTypes);
    hold(
      JSON.stringify(found) === JSON.stringify(expected),
      where,
      () =>
        `the fields are ${JSON.stringify(found)}, of all operations they should be ${JSON.stringify(expected)}`,
    );
  }
  const alive = incarnationsAlive(world.ledger, key);
  const writes = [...world.ledger.of(key).values()];
  const records = [...node.recordsOf(key).values()].filter(({ loser }) => isOperation(loser));
  for (const { id, incarnation } of world.ledger.operationsOf(key).values()) {
    const [origin, counter] = id.split('.').map(Number) as [number, number];
    hold(
      (!version.deleted && alive.has(incarnation)) ||
        writes.some((write) => write.history.has(id)) ||
        records.some(({ loser }) => loser.dot.origin === origin && loser.dot.counter >= counter),
      where,
      () => `nothing lost: the operation ${id} does not count, was not seen by a write, and is in no record`,
    );
  }
}

/** The states of all records that are open or were closed by a call. */
const lastStates = (node: SimNode, key: string): string =>
  sorted(
    [...node.recordsOf(key).values()]
      .filter((record) => record.state !== 'superseded')
      .map(
        (record) =>
          `${dotText(record.loser.dot)} ${record.state} ` +
          `${record.state === 'open' ? '' : `${record.stateHlc} ${record.stateOrigin}`}`,
      ),
  );

/**
 * Whether the write is current, was seen by another write, or is in a record, or whether this is true for another
 * attempt of the same request.
 */
function accounted(world: World, node: SimNode, key: string, write: ModelWrite): boolean {
  const writes = [...world.ledger.of(key).values()];
  const tries =
    write.version.request === null
      ? [write]
      : writes.filter((other) => other.version.request === write.version.request);
  return tries.some(
    (attempt) =>
      node.isWinner(key, attempt.version.dot) ||
      node.recordsOf(key).has(attempt.id) ||
      writes.some((other) => other !== attempt && other.history.has(attempt.id)),
  );
}

/**
 * Checks what must be true after the faults, when nobody writes any more. This includes that all nodes have the same
 * data.
 */
import { expect } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { edgeSlot, logSlot } from '#core/model/names.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { convergedServers } from '../convergence/compare.ts';
import type { Ledger } from '../convergence/ledger.ts';
import { readFinal } from '../convergence/states.ts';
import { mixedCollections, type Scene } from './scene.ts';
import type { Tallies } from './tallies.ts';
import type { Health } from '#core/health/problems/problem.ts';
import { isReplicating } from '../../health/health-fixture.ts';

export async function settled(
  scene: Scene,
  ledgers: ReadonlyMap<string, Ledger>,
  tallies: Tallies,
): Promise<void> {
  for (const name of Object.values(mixedCollections)) await convergedServers(scene.members, name);
  for (const server of scene.members) {
    for (const [name, ledger] of ledgers)
      expect([name, ledger.audit(await readFinal(server, name)).slice(0, 10)]).toEqual([name, []]);
    const { alone, counted } = mixedCollections;
    expect(
      await query(server, 'select key, kind, state from pgquorum.conflict where collection = $1 limit 5', [
        alone,
      ]),
    ).toEqual([]);
    const rows = await query<{ id: string; fields: { views: number; stock: number; tags: string[] } }>(
      server,
      `select id, pgquorum.crdt_get('${counted}', id) as fields from public.${counted}`,
    );
    expect(tallies.audit(new Map(rows.map(({ id, fields }) => [id, fields])))).toEqual([]);
  }
  await slotsAreThose(scene);
  await allReplicate(scene);
}

/** Checks that each node has exactly the slots of its readers, and that all of them are being read. */
async function slotsAreThose(scene: Scene): Promise<void> {
  const numbers = await scene.numbers();
  const numberOf = (name: string): NodeNumber => numbers.get(name) as NodeNumber;
  for (const server of scene.members) {
    const origin = numberOf(server.name);
    const expected =
      scene.broker === null
        ? scene.members
            .filter((other) => other !== server)
            .map((other) => edgeSlot(scene.cluster, origin, numberOf(other.name)))
        : [logSlot(scene.cluster, origin)];
    let slots: unknown;
    await eventually(
      `the slots of ${server.name} are those of its readers, and read`,
      async () => {
        slots = await query(
          server,
          `select slot_name, active, coalesce(wal_status, '') <> 'lost' as kept from pg_replication_slots
            where not temporary order by 1`,
        );
        return (
          JSON.stringify(slots) ===
          JSON.stringify(expected.sort().map((slot_name) => ({ slot_name, active: true, kept: true })))
        );
      },
      { everyMs: 200 },
    ).catch((cause: Error) => {
      throw new Error(`${cause.message}; there are ${JSON.stringify(slots)}`, { cause });
    });
  }
}

async function allReplicate(scene: Scene): Promise<void> {
  for (const at of scene.gateways.keys()) {
    let answer = '';
    await eventually(
      `gateway ${at} sees that changes move`,
      async () => {
        const response = await fetch(`${scene.gatewayUrl(at)}/v1/cluster/health`);
        answer = await response.text();
        return isReplicating(JSON.parse(answer) as Health);
      },
      { everyMs: 200 },
    ).catch((cause: Error) => {
      throw new Error(`${cause.message}; it says ${answer}`, { cause });
    });
  }
}

/**
 * The claims of one transaction on one node. A claim is the reservation (../writes/patch-reservations.ts) of a row that
 * the transaction patches. A transaction cannot change its node, so plain patches follow the claim, and wait there for
 * the lock of the row. A claim needs no release: it ends when the timestamp of the row passes its bound.
 *
 * Invariant: a transaction commits a patch only if its timestamp is below the bound that a majority has stored, and
 * above the bounds of other writers. The patch builds on the patches that this majority had.
 *
 * A patch that cannot follow the claim gets a later timestamp and at least the same epoch, so it wins. The transaction
 * learns that from the votes after its commit (outcome.ts).
 */
import type { RoutedNode } from '#core/nodes/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { covers, includes, type Clock } from '#core/model/clocks/clock.ts';
import type { HlcValue } from '#core/model/clocks/dot.ts';
import { hlcMs } from '#core/model/clocks/hlc.ts';
import { dotOf, type VersionColumns } from '#core/model/versioning/version-view.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import {
  askForClaims,
  catchUpWith,
  laggingOf,
  marginMs,
  type Candidate,
  type DotColumns,
  type Grant,
  type Granted,
  type KeyItem,
  type LevelContext,
  type Router,
} from '#core/quorum/index.ts';
import type { ShardOf } from './choose-nodes.ts';
import { aborted } from './errors.ts';
import type { Holder } from './lease-holders.ts';

interface Claim {
  /** The answers of a majority, by node name. */
  readonly grants: Map<string, Grant>;
  /** As in a `Reservation`. */
  readonly generation: number;
  readonly isLocking: boolean;
}

/** A committed patch, on which the replicas must vote. */
export type ClaimedPatch = Candidate & { readonly collection: string };

const startOf = ({ grants }: Claim): number =>
  Math.max(...[...grants.values()].map((grant) => grant.notBeforeMs));
const endOf = ({ grants }: Claim): number => Math.min(...[...grants.values()].map((grant) => grant.untilMs));
const nodesAhead = ({ grants }: Claim, clock: Clock): string[] =>
  [...grants].filter(([, { seen }]) => !includes(clock, seen)).map(([name]) => name);
const nameOf = ({ collection }: Pick<LevelContext, 'collection'>, id: string): string =>
  `${collection.name} ${id}`;

export class PatchClaims {
  readonly #router: Router;
  readonly #node: RoutedNode;
  readonly #holderOf: (of: ShardOf) => Holder | undefined;
  /** The claims, and (below) the last patch of each claimed key. By `nameOf`. */
  readonly #claims = new Map<string, Claim>();
  readonly #patches = new Map<
    string,
    KeyItem & { readonly collection: string; readonly version: VersionColumns }
  >();
  #notBeforeMs = 0;

  /** `holderOf` returns the transaction lease under which the transaction uses a shard. */
  constructor(router: Router, node: RoutedNode, holderOf: (of: ShardOf) => Holder | undefined) {
    this.#router = router;
    this.#node = node;
    this.#holderOf = holderOf;
  }

  get patches(): ClaimedPatch[] {
    return [...this.#patches].map(([name, { version, ...key }]) => ({
      ...key,
      dot: dotOf(version),
      hlc: version.hlc,
      isLocking: this.#claims.get(name)!.isLocking,
    }));
  }

  /** The writer generation that the row must get. Undefined if it has no claim. */
  generationOf(collection: CollectionRow, id: string): number | undefined {
    return this.#claims.get(nameOf({ collection }, id))?.generation;
  }

  /** The lowest timestamp that the following writes may get. 0 if no other node has reserved a claimed row. */
  get notBeforeMs(): number {
    return this.#notBeforeMs;
  }

  /** Claims the keys, and copies the writes that the node lacks. No copy can reach a row that the transaction holds. */
  async take(
    context: LevelContext,
    items: readonly KeyItem[],
    holds: (id: string) => boolean,
  ): Promise<void> {
    const unclaimed = items.filter(({ id }) => !this.#claims.has(nameOf(context, id)));
    const isBehind = ({ id }: { readonly id: string }): boolean => {
      const claim = this.#claims.get(nameOf(context, id))!;
      return !holds(id) && nodesAhead(claim, claim.grants.get(this.#node.name)!.seen).length > 0;
    };
    const behind = (await this.#ask(context, unclaimed, this.#notBeforeMs))
      .map(({ lagging, byNode }) => ({
        lagging: { ...lagging, items: lagging.items.filter(isBehind) },
        byNode: new Map(
          [...byNode]
            .filter(([name]) => name !== this.#node.name)
            .map(([name, grants]) => [name, grants.filter(isBehind)]),
        ),
      }))
      .filter(({ lagging }) => lagging.items.length > 0);
    await catchUpWith(this.#router, context, behind);
  }

  /** Call this with the written keys when the transaction has taken leases, whose generations the claims must name. */
  async renew(context: LevelContext, items: readonly KeyItem[]): Promise<void> {
    const patches = items.flatMap(({ id }) => this.#patches.get(nameOf(context, id)) ?? []);
    await this.#ask(context, patches, this.#notBeforeMs);
    for (const patch of patches) await this.check(context, patch, patch.version);
  }

  /** Call this with the version that a patch has written. Throws `transaction_aborted` if it must not be committed. */
  async check(context: LevelContext, item: KeyItem, version: VersionColumns): Promise<void> {
    const name = nameOf(context, item.id);
    if (!this.#claims.has(name)) return;
    this.#patches.set(name, { collection: context.collection.name, id: item.id, shard: item.shard, version });
    const claim = (): Claim => this.#claims.get(name)!;
    const versionMs = hlcMs(BigInt(version.hlc) as HlcValue);
    // The patch may have waited long for its lock.
    if (versionMs >= endOf(claim())) await this.#ask(context, [item], versionMs);
    if (versionMs >= startOf(claim()) && !(await this.#lacksVersion(context, item, claim(), version.clock)))
      return;
    // If no other node has ever reserved the row, the writes that this node lacks are not patches.
    if (startOf(claim()) === 0) await this.#ask(context, [item], versionMs, { includesEnded: true });
    if (startOf(claim()) > 0)
      throw aborted(
        'conflict',
        `another node has changed a patched row of ${context.collection.name} meanwhile`,
      );
  }

  /** Compares the versions, because the lacking writes may be operations on CRDT fields, which never conflict. */
  async #lacksVersion(context: LevelContext, item: KeyItem, claim: Claim, clock: Clock): Promise<boolean> {
    const { nodes, replicas } = this.#router;
    const keys = { ...context, items: [item], expected: null };
    const answers = await awaitAll(
      nodes.inOrder(nodesAhead(claim, clock)).map((node) => replicas.of(node).readVersions(keys)),
    );
    return answers
      .map((digests) => digests.get(item.id))
      .some((digest) => digest?.origin != null && !covers(clock, dotOf(digest as DotColumns)));
  }

  /** Asks for claims that end after `versionMs`. */
  async #ask(
    context: LevelContext,
    items: readonly KeyItem[],
    versionMs: number,
    { includesEnded = false } = {},
  ): Promise<Granted[]> {
    const holders = items.flatMap(({ shard }) => this.#holderOf({ ...context, shard }) ?? []);
    const isLocking = holders.length > 0;
    const conditions = {
      untilMs: versionMs + marginMs,
      generation: Math.max(0, ...holders.map(({ generation }) => generation.number)),
      isLocking,
      includesEnded,
    };
    const granted = await awaitAll(
      laggingOf(this.#router, context, this.#node, items).map((lagging) =>
        askForClaims(this.#router, context, lagging, conditions),
      ),
    );
    for (const { lagging, byNode, generation } of granted) {
      for (const { id } of lagging.items)
        this.#claims.set(nameOf(context, id), { grants: new Map(), generation, isLocking });
      for (const [node, grants] of byNode)
        for (const grant of grants) {
          this.#claims.get(nameOf(context, grant.id))!.grants.set(node, grant);
          this.#notBeforeMs = Math.max(this.#notBeforeMs, grant.notBeforeMs);
        }
    }
    return granted;
  }
}

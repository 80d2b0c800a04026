/**
 * Runs a restore: plans it (plan.ts), checks the files, overwrites the collections that exist (overwrite.pg.ts), and
 * creates the others (create.pg.ts). docs/internals/decisions.md has the reasons.
 *
 * Invariant: nothing is changed before all files were read once and found undamaged. Each step is one transaction on
 * each node, so after a crash the next run repeats the step that was not committed, with the stored plan.
 */
import { TopologyStore } from '#core/topology/index.pg.ts';
import {
  collectionNamed,
  presentNodes,
  standsFor,
  type AliasChange,
  type PlacementSettings,
  type Topology,
} from '#core/topology/index.ts';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { findChange } from '#core/tables/changed-table.pg.ts';
import { jobWaits, type JobHandle, type JobNode, type JobWork } from '#core/jobs/job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { monotonicMs, randomId } from '#core/platform/runtime.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { classifySqlState, hasCondition, sqlStateOf } from '#core/postgres/sqlstate.ts';
import { begin, dryRun, transactionWith } from '#core/postgres/transaction.pg.ts';
import { awaitBarriers, barriersOf, CopyRefused } from '#core/replication/index.ts';
import { logsOf, prepareTagging } from '#core/replication/index.pg.ts';
import { failedOn, withNodes, type OpenNode } from '#core/ddl/index.pg.ts';
import { earlierArchives } from '../archive/earlier.ts';
import { readArchive, readUntil, timeText } from '../archive/read.ts';
import { readManifest } from '../format/backups.ts';
import { filesOf, type BackupCollection, type Manifest } from '../format/manifest.ts';
import { holdBackup } from '../targets/hold.ts';
import { openTarget, type TargetSettings } from '../targets/open.ts';
import type { BackupTarget } from '../targets/target.ts';
import {
  checkFree,
  closeOldNumbers,
  creationOf,
  decideCreation,
  finishLoading,
  isLoaded,
  loadOnNode,
  type Creation,
} from './create.pg.ts';
import { takeNumbersAbove } from './numbers.pg.ts';
import { findDifference, refuseSideEffects, writeDifferences, type Difference } from './overwrite.pg.ts';
import { planRestore, type Planning } from './plan.ts';
import type {
  PlannedCollection,
  RestoreCheckpoint,
  RestoredCollection,
  RestoreJob,
  RestoreRequest,
  RestoreResult,
} from './restore-job.ts';
import { advanceSequences } from './sequences.pg.ts';
import {
  countRows,
  loadSettings,
  loadStages,
  prepareSession,
  usedDumps,
  type StageSource,
} from './stage.pg.ts';

export interface RestorePlace {
  readonly target: BackupTarget;
  /** All nodes with data. Some may be down. */
  readonly nodes: readonly JobNode[];
  readonly logger: Logger;
  readonly signal: AbortSignal;
  readonly placement?: PlacementSettings;
  readonly onCompletion?: Planning['onCompletion'];
  /**
   * The job in which the restore runs. Without a job, the nodes keep their node numbers (numbers.pg.ts) and need no
   * replicator. Omit the job only for nodes that get no writes later, as in a trial restore.
   */
  readonly job?: Pick<JobHandle<RestoreJob>, 'id' | 'checkpoint' | 'report' | 'reportLast'>;
}

export const restoreWork =
  ({
    settings,
    logger,
  }: {
    settings: TargetSettings & PlacementSettings;
    logger: Logger;
  }): JobWork<RestoreJob> =>
  async (job, { nodes }) => {
    const target = await openTarget(settings, job.arguments.target);
    return restore(job.arguments, { target, nodes, logger, signal: job.signal, placement: settings, job });
  };

export function restore(request: RestoreRequest, place: RestorePlace): Promise<RestoreResult> {
  const { target, nodes, signal, job, placement = { placement: 'ketama' } } = place;
  const id = job?.id ?? randomId();
  const run = async (open: readonly OpenNode[]): Promise<RestoreResult> => {
    if (open.length === 0) throw new PgquorumError('replicas_unavailable', 'no node can be reached');
    await using store = new TopologyStore(nodes);
    const planning = {
      target,
      topology: await store.read(),
      nodes,
      live: open.map(({ node }) => node),
      placement,
      signal,
      onCompletion: place.onCompletion,
    };
    const at = job?.checkpoint ?? {
      plan: await planRestore(request, planning),
      isChecked: false,
      done: [],
      warnings: [],
    };
    await using hold = await holdBackup(target, at.plan.backup, id);
    const manifest = await readManifest(target, at.plan.backup);
    await awaitAll(open.map(({ client }) => prepareSession(client)));
    const result = await new Restore({ ...place, id, open, store, manifest }, at).run(
      request.dryRun === true,
    );
    await hold.release();
    return result;
  };
  return withNodes(nodes, signal, run, 'live');
}

interface Run extends RestorePlace {
  readonly id: string;
  readonly open: readonly OpenNode[];
  readonly store: TopologyStore;
  readonly manifest: Manifest;
}

/** A node, and the shards of a collection that it writes. Undefined `shards` means all. */
interface Loader {
  readonly on: OpenNode;
  readonly shards: readonly number[] | undefined;
}

/**
 * How long to wait for replication: for the writes of other nodes to arrive before the comparison, and for the restored
 * rows to reach the other nodes.
 */
const arriveWithinMs = 30_000;
const spreadWithinMs = 300_000;
/** Sequences are advanced by this many extra values, because users may call `nextval` at the same time. */
const sequenceMargin = 1000;

class Restore {
  readonly #run: Run;
  #at: RestoreCheckpoint;
  readonly #warnings: Set<string>;
  /** The progress of each node that loads collections, counted in lines of the dumps. */
  readonly #loads: { readonly collections: readonly BackupCollection[]; done: number; total: number }[] = [];

  constructor(run: Run, at: RestoreCheckpoint) {
    this.#run = run;
    this.#at = at;
    this.#warnings = new Set([...at.plan.warnings, ...at.warnings]);
  }

  async run(isDry: boolean): Promise<RestoreResult> {
    const { target, open, job, manifest, signal, logger } = this.#run;
    const { plan } = this.#at;
    const existing = plan.collections.filter(({ created }) => created === null);
    await this.#checkCluster();
    if (!this.#at.isChecked) {
      await this.#checkFiles();
      await this.#save({ isChecked: true });
    }
    if (plan.takesNumbers && job !== undefined && !isDry && this.#at.done.length === 0)
      await takeNumbersAbove(Math.max(0, ...manifest.nodeNumbers), open, signal);
    if (existing.some(({ name }) => !this.#isDone(name))) await this.#overwrite(existing, isDry);
    await (isDry ? this.#countCreated() : this.#create());
    await this.#restoreAliases(isDry);
    if (!isDry) await this.#catchUp(existing, spreadWithinMs, 'the restored rows are still on their way');
    const reached = timeText(Math.max(...Object.values(plan.points).map(({ timeMs }) => timeMs)));
    const collections = plan.collections.map(({ name }) =>
      this.#at.done.find((collection) => collection.name === name)!,
    );
    const completedTransactions = plan.completed ?? [];
    if (!isDry)
      logger.warn(
        { backup: plan.backup, reached, complete: plan.isComplete, collections, completedTransactions },
        'a backup was restored',
      );
    const warnings = [...this.#warnings];
    return {
      backup: plan.backup,
      target: target.place,
      reached,
      complete: plan.isComplete,
      dryRun: isDry,
      collections,
      completedTransactions,
      warnings,
    };
  }

  /**
   * A collection that is created under its own name gets its aliases back. If the name of an alias is already in use,
   * that name is not changed, because applications may rely on its current meaning.
   */
  async #restoreAliases(isDry: boolean): Promise<void> {
    const { store, manifest } = this.#run;
    const restored = this.#at.plan.collections.filter(({ name, source }) => name === source);
    const isCreated = (name: string): boolean =>
      restored.some((collection) => collection.name === name && collection.created !== null);
    const topology = await store.read();
    const changes: AliasChange[] = [];
    for (const [alias, collection] of Object.entries(manifest.aliases ?? {})) {
      if (!restored.some(({ name }) => name === collection) || standsFor(topology, alias) === collection)
        continue;
      const isFree =
        !topology.aliases.has(alias) && (isCreated(alias) || collectionNamed(topology, alias).live === null);
      if (isFree && isCreated(collection))
        changes.push({ alias, collection, from: alias, mayHide: isCreated(alias) });
      else this.#warnings.add(`${alias} is an alias of ${collection} in the backup, but stays as it is now`);
    }
    if (changes.length > 0 && !isDry) await store.decide({ kind: 'change-aliases', changes });
  }

  #isDone(name: string): boolean {
    return this.#at.done.some((collection) => collection.name === name);
  }

  #sourceOf({ source }: PlannedCollection): BackupCollection {
    return this.#run.manifest.collections.find(({ name }) => name === source)!;
  }

  /** The progress counts each row of the backup once. The nodes load at the same time, so the slowest node counts. */
  get #progress() {
    let done = 0;
    let total = 0;
    for (const planned of this.#at.plan.collections) {
      const source = this.#sourceOf(planned);
      const parts = this.#loads
        .filter(({ collections }) => collections.includes(source))
        .map((load) => Math.min(1, load.done / Math.max(1, load.total)));
      const part = this.#isDone(planned.name) ? 1 : parts.length === 0 ? 0 : Math.min(...parts);
      done += Math.floor(part * source.rows);
      total += source.rows;
    }
    return { done, total, unit: 'rows' } as const;
  }

  async #save(change: Partial<RestoreCheckpoint>): Promise<void> {
    this.#at = { ...this.#at, ...change, warnings: [...this.#warnings] };
    await this.#run.job?.report(this.#progress, this.#at);
  }

  #saveDone(done: readonly RestoredCollection[]): Promise<void> {
    const others = this.#at.done.filter(({ name }) => !done.some((collection) => collection.name === name));
    return this.#save({ done: [...others, ...done] });
  }

  /** Returns the source from which one node loads the collections, and adds that load to the progress. */
  #source(collections: readonly BackupCollection[]): StageSource {
    const { target, manifest, signal, job } = this.#run;
    const { points } = this.#at.plan;
    const load = { collections, done: 0, total: 0 };
    this.#loads.push(load);
    for (const { rows, versions } of collections.flatMap((collection) => usedDumps(collection, points)))
      load.total += rows.rows + versions.rows;
    const onLoaded = async (lines: number): Promise<void> => {
      load.done += lines;
      await job?.report(this.#progress);
    };
    return {
      target,
      manifest,
      points,
      signal,
      onLoaded,
      warn: (warning) => void this.#warnings.add(warning),
    };
  }

  /** The collections that the restore must create, and that the cluster has not yet decided to create. */
  #undecided(topology: Topology): Creation[] {
    return this.#at.plan.collections.flatMap((planned) => {
      const { live } = collectionNamed(topology, planned.name);
      if (planned.created === null || live?.restore === this.#run.id) return [];
      if (live === null) return creationOf(planned, this.#sourceOf(planned), topology);
      throw new PgquorumError(
        'collection_exists',
        `somebody created collection ${planned.name} during the restore`,
      );
    });
  }

  async #checkCluster(): Promise<void> {
    const { open, nodes, store } = this.#run;
    const topology = await store.read();
    const creations = this.#undecided(topology);
    if (creations.length === 0) return;
    const busy = presentNodes(topology).find(
      ({ joining, change }) => joining !== null || change === 'leaving',
    );
    if (busy !== undefined) throw jobWaits(`node ${busy.name} is joining or leaving the cluster`);
    // `isNeeded` selects the nodes that must be up during the restore. A node that returns later cannot create an
    // attached table, and can copy rows only from replicas that have them.
    const isNeeded = (node: string): boolean =>
      this.#at.plan.takesNumbers ||
      creations.some(
        ({ definition, replicas }) => definition.attached || replicas.some((names) => names.includes(node)),
      );
    const away = nodes.find(({ name }) => isNeeded(name) && !open.some((session) => session.name === name));
    if (away !== undefined) throw jobWaits(`the restore needs node ${away.name}, which cannot be reached`);
    for (const session of open) for (const creation of creations) await checkFree(session, creation);
  }

  async #checkFiles(): Promise<void> {
    const { target, manifest, signal, job } = this.#run;
    const { collections, points } = this.#at.plan;
    const sources = collections.map((planned) => this.#sourceOf(planned));
    const dumps = sources.flatMap((source) => usedDumps(source, points));
    const files = filesOf(manifest, dumps);
    const total = files.reduce((sum, { bytes }) => sum + bytes, 0);
    let done = 0;
    for (const file of files) {
      await target.check(file.name, file, { signal });
      await job?.report({ done: (done += file.bytes), total, unit: 'bytes' });
    }
    // Decrypt one file of each dump to test the private key. The checksums do not test it, because they cover the
    // encrypted bytes.
    for (const { toc } of dumps) await target.readWhole(toc, { signal });
    for (const node of Object.keys(points))
      for (const archive of earlierArchives(this.#run, node, sources))
        for await (const _entries of readUntil(archive, archive.until));
    if (this.#at.plan.completed !== null) return;
    for (const node of manifest.nodes.filter(({ name }) => Object.hasOwn(points, name))) {
      const { position, timeMs } = points[node.name]!;
      const source = { target, backup: manifest.id, node, signal };
      for await (const _entries of readArchive(source, { position: BigInt(position), timeMs }));
    }
  }

  async #catchUp(planned: readonly PlannedCollection[], withinMs: number, problem: string): Promise<void> {
    const { open, nodes, signal } = this.#run;
    if (planned.length === 0) return;
    const away = nodes.filter((node) => !open.some((session) => session.node === node));
    for (const { name } of away)
      this.#warnings.add(
        `node ${name} cannot be reached: writes that only it has will arrive after the restore`,
      );
    const logs = logsOf(open);
    const barriers = await barriersOf(logs);
    const deadline = monotonicMs() + withinMs;
    for (const { name: collection } of planned) {
      const options = { collections: [collection], away: away.map(({ number }) => number), signal };
      const behind = await awaitBarriers(barriers, logs, {
        ...options,
        withinMs: deadline - monotonicMs(),
      });
      const names = [...new Set(behind.map(({ target }) => target))].join(', ');
      if (behind.length > 0)
        this.#warnings.add(`${collection}: replication to ${names} is behind, so ${problem}`);
    }
  }

  /**
   * Each shard is written on one node: the shard's writer if the collection is leased, or else the first usable
   * replica.
   */
  async #loadersOf({ name }: PlannedCollection, topology: Topology): Promise<Loader[]> {
    const { live, revision } = collectionNamed(topology, name);
    if (live === null)
      throw new PgquorumError('collection_not_found', `${name} was dropped during the restore`);
    const able: { on: OpenNode; writes: number[] }[] = [];
    for (const on of this.#run.open) {
      const { rows } = await on.client.query<{ writes: number[] }>(
        `select array(select w.shard from pgquorum.shard_writer w where w.collection = $1
           and w.started = pg_postmaster_start_time()) as writes from pgquorum.node n, pgquorum.reconciled r
         where n.joining_since is null and not n.learners ? n.name and r.collection = $1 and r.revision >= $2
           and not exists (select from pgquorum.pause p where p.collection = $1 and p.missed)`,
        [name, revision],
      );
      const isLeaving = presentNodes(topology).some((node) => node.name === on.name && node.change !== null);
      if (rows[0] !== undefined && !isLeaving) able.push({ on, writes: rows[0].writes });
    }
    const { definition, map } = live;
    const byShard = Array.from({ length: definition.shards }, (_, shard) => {
      const found = able.find(({ on, writes }) =>
        definition.writes === 'leased'
          ? writes.includes(shard)
          : (map[shard]?.replicas.includes(on.name) ?? true),
      );
      if (found === undefined) throw jobWaits(`no node can write shard ${shard} of ${name} now`);
      return found.on;
    });
    return [...Map.groupBy(byShard.keys(), (shard) => byShard[shard]!)].map(([on, shards]) => ({
      on,
      shards: shards.length === definition.shards ? undefined : shards,
    }));
  }

  async #overwrite(planned: readonly PlannedCollection[], isDry: boolean): Promise<void> {
    const { store, open, job } = this.#run;
    const topology = await store.read();
    const work: (Loader & { planned: PlannedCollection })[] = [];
    for (const collection of planned)
      for (const loader of await this.#loadersOf(collection, topology))
        work.push({ ...loader, planned: collection });
    // Wait for replication first. A delete that arrived after the comparison would not be undone by the restore.
    await this.#catchUp(planned, arriveWithinMs, 'earlier writes may arrive after the restore');
    const compared = await awaitAll(
      [...Map.groupBy(work, ({ on }) => on)].map(async ([on, its]) => ({
        on,
        differences: await explained(on.name, () => this.#compare(on, its, isDry)),
      })),
    );
    const all = compared.flatMap(({ differences }) => differences);
    for (const warning of all.flatMap(({ warnings }) => warnings)) this.#warnings.add(warning);
    if (!isDry) {
      const used = all.flatMap((difference) => difference.used);
      for (const { client } of open) await advanceSequences(client, used, sequenceMargin);
      await awaitAll(
        compared.map(({ on, differences }) =>
          explained(on.name, () => writeDifferences(on.client, differences)),
        ),
      );
      await job?.reportLast(this.#progress, this.#at);
      for (const { on } of compared) {
        await explained(on.name, () => on.client.query('commit'));
        failpoint('restore-committed');
      }
    }
    await this.#saveDone(planned.map(({ name }) => overwritten(name, all)));
  }

  #compare(
    { client }: OpenNode,
    work: readonly (Loader & { planned: PlannedCollection })[],
    isDry: boolean,
  ): Promise<Difference[]> {
    const compare = async (): Promise<Difference[]> => {
      for (const { planned } of work) {
        const change = await findChange(client, planned.name);
        if (change !== null) throw change;
      }
      const sources = work.map(({ planned }) => this.#sourceOf(planned));
      const stages = await loadStages(
        client,
        this.#source(sources),
        sources.map((collection) => ({ collection })),
      );
      const differences: Difference[] = [];
      for (const [at, { planned, shards }] of work.entries()) {
        const live = await readCollection(client, planned.name);
        if (live === null) throw new PgquorumError('collection_not_found', `${planned.name} was dropped`);
        differences.push(
          await findDifference(client, { source: sources[at]!, live, shards, stage: stages[at]! }),
        );
      }
      await refuseSideEffects(client, differences);
      return differences;
    };
    const options = { settings: loadSettings };
    return isDry ? dryRun(client, compare, options) : transactionWith(client, options, compare);
  }

  async #countCreated(): Promise<void> {
    const { name: node, client } = this.#run.open[0]!;
    const planned = this.#at.plan.collections.filter(({ created }) => created !== null);
    const sources = planned.map((collection) => this.#sourceOf(collection));
    const count = async (): Promise<void> => {
      const stages = await loadStages(
        client,
        this.#source(sources),
        sources.map((collection) => ({ collection })),
      );
      for (const [at, { name }] of planned.entries())
        await this.#saveDone([created(name, await countRows(client, stages[at]!))]);
    };
    await explained(node, () => dryRun(client, count, { settings: loadSettings }));
  }

  async #create(): Promise<void> {
    const { id, open, nodes, store, manifest } = this.#run;
    const creations = this.#undecided(await store.read());
    const lacking: Creation[] = [];
    for (const creation of creations)
      if ((await awaitAll(open.map(({ client }) => isLoaded(client, creation, id)))).includes(false))
        lacking.push(creation);
    if (lacking.length > 0) await this.#load(lacking);
    const loaded = open.map(({ node }) => node);
    for (const creation of creations) await decideCreation(loaded, creation, id);
    if (open.length < nodes.length) return;
    const topology = await store.read();
    for (const planned of this.#at.plan.collections.filter((collection) => collection.created !== null)) {
      const creation = creationOf(planned, this.#sourceOf(planned), topology);
      if (!(await hasArrived(open, creation)))
        throw jobWaits(`not every node has taken the tables of ${creation.name} yet`);
      for (const { client } of open)
        await closeOldNumbers(client, creation, { topology, numbers: manifest.nodeNumbers });
    }
  }

  async #load(creations: readonly Creation[]): Promise<void> {
    const { id, open, job } = this.#run;
    const counts = await awaitAll(
      open.map((on) =>
        explained(on.name, async () => {
          const source = this.#source(creations.map((creation) => creation.source));
          const tagging = await prepareTagging(on.client, on.node.address);
          await begin(on.client, { settings: loadSettings });
          return loadOnNode(on, creations, { ...source, tagging });
        }),
      ),
    );
    for (const creation of creations) await explained('a node', () => finishLoading(open, creation, id));
    await job?.reportLast(this.#progress, this.#at);
    const rowsOf = ({ name, table }: Creation): number =>
      Array.from({ length: table.shards }, (_, shard) =>
        Math.max(...counts.map((nodeCounts) => nodeCounts.get(name)![shard]!)),
      ).reduce((sum, rows) => sum + rows);
    await this.#saveDone(creations.map((creation) => created(creation.name, rowsOf(creation))));
    for (const { client } of open) {
      await client.query('commit');
      failpoint('restore-committed');
    }
  }
}

/**
 * Whether every node has the collection with all its rows. A node that has missed the decision to create the collection
 * catches up by itself.
 */
async function hasArrived(open: readonly OpenNode[], { name }: Creation): Promise<boolean> {
  const sql = `select from pgquorum.collection c where c.name = $1
    and not exists (select from pgquorum.pause p where p.collection = c.name and p.missed)`;
  const found = await awaitAll(open.map(({ client }) => client.query(sql, [name])));
  return found.every(({ rowCount }) => rowCount === 1);
}

const created = (name: string, rows: number): RestoredCollection => ({
  name,
  how: 'created',
  rows,
  inserted: rows,
  updated: 0,
  deleted: 0,
});

function overwritten(name: string, all: readonly Difference[]): RestoredCollection {
  const sum = (what: keyof Difference['counts']): number =>
    all.reduce((total, { live, counts }) => total + (live.name === name ? counts[what] : 0), 0);
  const counts = {
    rows: sum('rows'),
    inserted: sum('inserted'),
    updated: sum('updated'),
    deleted: sum('deleted'),
  };
  return { name, how: 'overwritten', ...counts };
}

/**
 * Converts errors of the server into errors that the operator can read. The result of a job normally hides the server's
 * message. Here the message is shown, unless it may contain values of rows.
 */
async function explained<T>(node: string, work: () => Promise<T>): Promise<T> {
  try {
    return await work();
  } catch (thrown) {
    const cause = thrown instanceof CopyRefused ? thrown.cause : thrown;
    const sqlstate = sqlStateOf(cause);
    if (sqlstate === null || cause instanceof PgquorumError || isConnectionError(cause)) throw cause;
    if (
      hasCondition(
        cause,
        'writer_elsewhere',
        'shard_elsewhere',
        'fenced',
        'lease_epoch_unknown',
        'leases_behind',
      )
    )
      throw jobWaits(`a shard has left node ${node} during the restore`, cause);
    if (classifySqlState(sqlstate) === 'retry') throw cause;
    const { constraint, where = '' } = cause as { constraint?: string; where?: string };
    if (hasCondition(cause, 'any_data_exception')) {
      const column = /^COPY [^,]+, line \d+, column ([^:]+):/.exec(where)?.[1];
      throw new PgquorumError(
        'restore_refused',
        `${node}: a value in the backup does not fit the type that ${column ? `the column ${column}` : 'its column'} ` +
          `has now (SQLSTATE ${sqlstate}). If the value of an enum was renamed, add the old one again. If the ` +
          'column has another type, restore under another name',
        { cause },
      );
    }
    const which = constraint === undefined ? '' : `, because of the constraint ${constraint}`;
    throw new PgquorumError('restore_refused', `${failedOn(node, cause)}${which}`, { cause });
  }
}

/**
 * Checks regularly that the database of a node is the one that its peers remember. Each round asks the node and all
 * peers that can be reached, and judges the answers (identity.ts). If it is the same database, the round marks the node
 * as confirmed until its server restarts, and sends a new nonce to the peers. A nonce is a random value that the node
 * stores too, so a restored database lacks the latest one. If it is not the same database, the node takes a new node
 * number (renumber.pg.ts). In a large cluster, a confirmed node asks only its guardians, the few nodes that get its
 * nonces (topology/edges.ts). A node that is prepared for pg_upgrade stays unconfirmed until it is opened again
 * (upgraded.pg.ts).
 *
 * If a peer is distant and the rounds have found nothing new, cheaper short rounds follow. They send the nonce along
 * with the status probe that the process makes anyway. A peer stores the nonce only if its answer in a whole round
 * would be unchanged. Otherwise a whole round follows at once. While nobody writes to the node, each short round goes
 * to half of the peers: without new writes an older nonce is as good as a new one, and one peer with a recent nonce is
 * enough to show that the node is alive.
 */
import { createHash } from 'node:crypto';
import type pg from 'pg';
import { confirmedSql, copyRecords } from '../../changelog/index.pg.ts';
import {
  adoptNumber,
  newestTopology,
  readTopology,
  TopologyStore,
  type PeerIdentity,
} from '../../topology/index.pg.ts';
import {
  guardiansOf,
  isLearner,
  newestOf,
  nextNumber,
  noTopology,
  withoutLearners,
} from '../../topology/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { pauseTogether, type Schedule } from '../../platform/loops.ts';
import { monotonicMs, randomId } from '../../platform/runtime.ts';
import { closeReturned } from './returned.pg.ts';
import { isOutOfService, isUnreachable } from '../../postgres/classify.ts';
import { closeClient, connect, withConnection } from '../../postgres/connect.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import type { StatusSession } from '../../postgres/status-session.ts';
import { dropPurged } from '../../replication/index.pg.ts';
import { reachedSql } from '../../replication/apply/reached.ts';
import { reconcileNode, recoverEmbedders } from '../../ddl/index.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { judge, type LocalIdentity, type Memory, unconfirmed, type Verdict } from './identity.ts';
import { continueAfterPromotion, forgetAwaited, mirroredSql } from './promoted.pg.ts';
import { openAloneIfCancelled, reopen, serverSql, timelineSql } from './upgraded.pg.ts';
import { finishRenumbering, startRenumbering } from './renumber.pg.ts';
import { cannotWrite, readUnwritable, unwritableSql } from '../../postgres/unwritable.pg.ts';

export interface IdentityOptions {
  readonly node: ClusterNode;
  readonly peers: readonly ClusterNode[];
  /** Another database that sent a nonce under this node's name within this time counts as still running. */
  readonly aliveMs: number;
  readonly logger: Logger;
  /**
   * Returns the session that sends status probes to a peer. Without this option there are no short rounds (see the top
   * of this file).
   */
  readonly statusOf?: (peer: string) => StatusSession | undefined;
  /**
   * Called if this process has an outdated node number for some node. The loops that use the old number must restart.
   */
  readonly onRenumbered: () => void;
}

interface OwnFacts extends PeerIdentity {
  readonly former: number | null;
  readonly confirmed: boolean;
  readonly timeline: string;
  readonly timeline_now: string;
  readonly since: string;
  /** Null unless the node has been prepared for pg_upgrade. */
  readonly preparation: 'closing' | 'waiting' | 'upgraded' | 'cancelled' | null;
  /** True after a failover, until the node has applied all that its peers had written before the failover. */
  readonly awaits: boolean;
  /** Whether the cached node number (pgquorum.number_cache), which writes use, is up to date. */
  readonly noted: boolean;
  /** `known`: the node numbers that the node knows, without spare numbers. `left`: the retired node numbers. */
  readonly known: readonly number[];
  readonly left: readonly number[];
  /** The log index of the node's topology. */
  readonly index: number;
}

interface PeerFacts extends PeerIdentity {
  readonly remembered_number: number | null;
  readonly nonce: string;
  readonly lsn: string;
  readonly ago_ms: number;
  readonly read_lsn: string | null;
  readonly retired: boolean;
  readonly spare_used: boolean;
  readonly numbers: readonly number[];
  readonly removed: boolean;
  readonly fingerprint: string;
  readonly index: number;
}

/** The answers of the node and its peers in the last whole round. Short rounds only check that they are unchanged. */
interface Stable {
  readonly own: string;
  readonly peers: readonly StablePeer[];
  rounds: number;
}

interface StablePeer {
  readonly name: string;
  /** The hash of the peer's last answer (`fingerprintSql`). */
  readonly fingerprint: string;
  nonce: string;
  /** The write counter (pgquorum.dot) of the node when `nonce` was created. Null if unknown. */
  dot: string | null;
}

const answerWithinMs = 10_000;
/**
 * The timeout for statements on the node itself. No peer reads from the node until it is confirmed, so a dead
 * connection must not delay the confirmation.
 */
const ownAnswerWithinMs = 5000;
/**
 * The timeout for two slow steps: changing the number of the node touches every collection, and adopting the new number
 * of a peer touches all its parked changes.
 */
const renumberedWithinMs = 60_000;
const application = 'pgquorum identity';
const peerConnection = { application, patience: 'brief', answerWithinMs } as const;
const forgetEveryMs = 10_000;
/** The pause after the connection to the node or to a peer was lost. */
const againMs = 200;
/**
 * This many whole rounds must find nothing new before short rounds begin. After a return to whole rounds, more are
 * needed (`again`), because each return opens new connections.
 */
const calmRounds = { first: 2, again: 20 };

const isNotedSql =
  `pg_sequence_last_value('pgquorum.number_cache') is not distinct from ` +
  'pgquorum.number_cache_value(n, n.started)';

const indexSql = '(select coalesce(max(t.index), 0)::float8 from pgquorum.topology t) as index';

/**
 * SQL: where the WAL ended at the start of the server, if the node is not confirmed since. A server writes WAL of its
 * own before the first unconfirmed write, which could hide a small loss. After a clean start nothing was replayed, and
 * the shutdown checkpoint shows the end until the next checkpoint. Null after a promotion, where the timeline shows the
 * other history.
 */
const recoveredSql = `case when n.started <> pg_postmaster_start_time() and n.timeline = ${timelineSql}
  then (coalesce(pg_last_wal_replay_lsn(), (pg_control_checkpoint()).checkpoint_lsn) - '0/0'::pg_lsn)::bigint end`;

const ownSql = `select n.name, n.number, n.spare, n.zone, n.former, ${indexSql},
  coalesce(n.started = pg_postmaster_start_time(), false) as confirmed, n.timeline,
    ${timelineSql} as timeline_now,
    least(case when u.last_value in (0, coalesce((extract(epoch from n.started) * 1000000)::bigint, 0)) then
    (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint else l.last_value end,
    ${recoveredSql})::text as since,
    ${isNotedSql} as noted, array(select m.number from pgquorum.member m where not m.spare) as known,
    array(select m.number from pgquorum.member m where m.retired) as left,
    exists (select from pgquorum.source s where s.awaited is not null) as awaits,
    case when n.pg_upgrade is null then null when n.pg_upgrade ->> 'server' <> ${serverSql} then 'upgraded'
      when n.pg_upgrade ? 'isCancelled' then 'cancelled' when n.pg_upgrade ? 'drained' then 'waiting'
      else 'closing' end as preparation
  from pgquorum.node n, pgquorum.unconfirmed_us u, pgquorum.unconfirmed_lsn l`;

/** SQL: a hash of all that a peer answers, except for the nonce and the positions. */
const fingerprintSql = `to_hex(hashtextextended(concat_ws(' ', n.name, n.number, n.spare, n.zone,
  pg_postmaster_start_time(),
  array(select (m.number, m.name, m.spare, m.retired, m.change) from pgquorum.member m order by m.number)), 0))`;

/** Reads what a peer knows about the node with this name, number and spare number, and the identity of the peer. */
const memorySql = `select n.name, n.number, n.spare, n.zone, r.number as remembered_number, r.nonce::text, r.lsn::text,
    abs(extract(epoch from clock_timestamp() - r.at) * 1000)::float8 as ago_ms,
    (select max(${reachedSql('p')})::text from pgquorum.progress p
      where p.origin = $2 and p.log in ('wal', 'kafka')) as read_lsn,
    exists (select from pgquorum.member m where m.number = $2 and m.retired) as retired,
    exists (select from pgquorum.member m where m.number = $3 and not m.spare) as spare_used,
    array(select m.number from pgquorum.member m where m.name = $1 and not m.spare) as numbers,
    coalesce((select bool_and(m.retired) or bool_or(m.number = $2 and m.retired and m.change is not null)
    from pgquorum.member m where m.name = $1), false) as removed, ${fingerprintSql} as fingerprint,
    ${indexSql}
  from pgquorum.node n left join pgquorum.remembered r on r.name = $1`;

/**
 * SQL: stores a nonce of the node on a peer. A statement that has timed out may still arrive late, and its nonce must
 * not replace a newer one. A nonce with a smaller LSN is older, because the WAL of a node never goes back while the
 * node keeps its number.
 */
export const rememberSql = `insert into pgquorum.remembered as r (name, number, nonce, lsn)
    select $1, $2::smallint, $3::uuid, $4::bigint
    where not exists (select from pgquorum.member m where m.number = $2::smallint and m.retired)
      and ${unwritableSql} is distinct from 'commits_hang'
  on conflict (name) do update set number = excluded.number, nonce = excluded.nonce, lsn = excluded.lsn,
  at = clock_timestamp()
    where r.number <> excluded.number or r.lsn <= excluded.lsn`;

/**
 * SQL: replaces the nonce in a short round. $5 is the result of `checkOf` for the nonce that the peer must have and the
 * fingerprint of its last answer.
 */
const renewSql = `update pgquorum.remembered r set nonce = $3::uuid, lsn = $4::bigint, at = clock_timestamp()
  from pgquorum.node n where substr(sha256(uuid_send(r.nonce) || convert_to(${fingerprintSql}, 'UTF8')), 1, 8) = $5
    and ${unwritableSql} is distinct from 'commits_hang'`;

const bytesOf = (uuid: string): Buffer => Buffer.from(uuid.replaceAll('-', ''), 'hex');
const checkOf = ({ nonce, fingerprint }: StablePeer): Buffer =>
  createHash('sha256').update(bytesOf(nonce)).update(fingerprint).digest().subarray(0, 8);
const textOf = (own: OwnFacts): string => JSON.stringify({ ...own, since: null });

/**
 * Runs until the signal aborts or an error occurs that is not a lost connection. Reports itself as healthy whenever the
 * identity of the node is confirmed.
 */
export async function watchIdentity(options: IdentityOptions, schedule: Schedule): Promise<void> {
  const { everyMs, signal } = schedule;
  const watch = new IdentityWatch(options, schedule);
  try {
    while (!signal.aborted) {
      let waitMs = everyMs;
      try {
        await watch.round(signal);
      } catch (cause) {
        if (signal.aborted) return;
        if (!isUnreachable(cause)) throw cause;
        await watch.close();
        waitMs = Math.min(againMs, everyMs);
      }
      await pauseTogether(waitMs, AbortSignal.any([signal, watch.lost]));
    }
  } finally {
    await watch.close();
  }
}

class IdentityWatch {
  readonly #options: IdentityOptions;
  readonly #schedule: Schedule;
  #own: pg.Client | null = null;
  #lost = new AbortController();
  readonly #peers: Sessions<ClusterNode>;
  /** The peers that answered last time and have not been lost since. */
  readonly #reached = new Map<string, pg.Client>();
  #topology = noTopology;
  /** The other nodes that get the nonces. */
  #guardians: readonly ClusterNode[] = [];
  #problem: string | null = null;
  #isDoubted = false;
  #forgotMs = -Infinity;
  /** The last nonce that was sent. Null unless all guardians have it. */
  #nonce: string | null = null;
  #stable: Stable | null = null;
  #calm = { rounds: 0, needed: calmRounds.first };

  constructor(options: IdentityOptions, schedule: Schedule) {
    this.#options = options;
    this.#schedule = schedule;
    this.#peers = new Sessions(options.peers, peerConnection);
  }

  /**
   * Aborts when the connection to the node is lost. The server may be back in a moment, and the next round must then
   * confirm it without delay.
   */
  get lost(): AbortSignal {
    return this.#lost.signal;
  }

  async round(signal: AbortSignal): Promise<void> {
    const { node, peers, aliveMs } = this.#options;
    const client = await this.#client();
    const own = (await client.query<OwnFacts>({ name: 'own', text: ownSql })).rows[0];
    if (own === undefined) throw new PgquorumError('not_ready', `node ${node.name} is not set up yet`);
    if (own.preparation === 'waiting') return this.#trouble(client, unconfirmed.prepared);
    if (own.awaits) await forgetAwaited(client);
    if (await this.#shortRound(client, own)) return this.#schedule.healthy?.();
    await this.#learnGuardians(client, own.index);
    const asksAll = !own.confirmed || own.former !== null || this.#isDoubted;
    const known = await this.#ask(own, asksAll ? peers : this.#guardians);
    const isCalm = this.#guardians.every(({ name }) => known.get(name)?.nonce === this.#nonce);
    const calm = isCalm ? this.#calm.rounds + 1 : 0;
    this.#calm.rounds = 0;
    await this.#adopt([...known.values()].filter(({ number }) => !own.known.includes(number)));
    if (own.former !== null) return this.#finish(client, own, signal);
    const removers = [...known.values()].filter(({ removed }) => removed);
    if (removers.length > 0) return this.#removed(client, own, removers);
    const memories = [...known].map(([peer, facts]) => memoryOf(peer, facts, this.#guardians));
    const local = await localOf(client, own, memories);
    const verdict = judge(local, memories, { guardians: this.#guardians.length, aliveMs });
    // Before the node takes a new number, repeat the round and ask all nodes, not only the guardians.
    this.#isDoubted = verdict.kind === 'changed';
    if (this.#isDoubted && !asksAll) return this.round(signal);
    switch (verdict.kind) {
      case 'same':
        if (own.preparation === 'upgraded' || own.preparation === 'cancelled')
          return reopen({ ...this.#options, peers: [...this.#reached.values()], signal });
        await this.#same(client, own);
        this.#calm.rounds = calm;
        return this.#noteIfStable(own, known);
      case 'unknown':
        if (own.preparation !== null) await openAloneIfCancelled(client, this.#options.logger);
        return this.#trouble(client, unconfirmed.alone);
      case 'other-alive':
        return this.#trouble(client, verdict.reason);
      case 'changed':
        await this.#renumber(client, own, verdict, [...known.values()]);
        return this.#finish(client, (await client.query<OwnFacts>(ownSql)).rows[0]!, signal);
    }
  }

  /** Updates the guardians from the topology of any node that has a newer one. A restored node has an old topology. */
  async #learnGuardians(client: pg.Client, index: number): Promise<void> {
    if (index <= this.#topology.index) return;
    const read = await readTopology(client);
    this.#topology = newestOf([this.#topology, read]);
    const names = guardiansOf(this.#topology, this.#options.node.name);
    // A learner may be away, and must not keep a restarted node from being confirmed.
    this.#guardians = withoutLearners(this.#topology, this.#options.peers).filter(({ name }) =>
      names.includes(name),
    );
  }

  async #renumber(
    client: pg.Client,
    own: OwnFacts,
    verdict: Extract<Verdict, { kind: 'changed' }>,
    known: readonly PeerFacts[],
  ): Promise<void> {
    const { node, peers, logger } = this.#options;
    const isUsed = own.spare === null || known.some((peer) => peer.spare_used);
    const reached = withoutLearners(this.#topology, peers).map(({ name }) => this.#reached.get(name) ?? null);
    const obstacle =
      verdict.isComplete === true && !isUsed
        ? await continueAfterPromotion({ address: node.address, client, own, peers: reached })
        : undefined;
    const continues = obstacle === null;
    const reason = typeof obstacle === 'string' ? `${verdict.reason}, and ${obstacle}` : verdict.reason;
    if (continues) logger.warn('a standby was promoted and has lost nothing: the node takes a new number');
    else
      logger.error(
        { reason },
        'this is not the database that the other nodes know under its number: the node takes a new number',
      );
    const number = isUsed ? await this.#drawNumber() : own.spare!;
    const former = known.flatMap(({ numbers }) => numbers);
    const renumbering = { ...verdict, reason, number, former, continues };
    await this.#patiently((patient) => startRenumbering(patient, own, renumbering));
  }

  async #noteIfStable(own: OwnFacts, known: ReadonlyMap<string, PeerFacts>): Promise<void> {
    const peers = this.#guardians;
    const { statusOf } = this.#options;
    const isDue = this.#calm.rounds >= this.#calm.needed && this.#nonce !== null;
    if (!isDue || !own.confirmed || !own.noted || this.#isOutdated(own)) return;
    if ([...known.values()].some(({ number }) => !own.known.includes(number))) return;
    if (!peers.some(({ name }) => statusOf?.(name)?.isIdle)) return;
    const stable = [...known].map(([name, { fingerprint }]) => ({
      name,
      fingerprint,
      nonce: this.#nonce!,
      dot: null,
    }));
    this.#stable = { own: textOf(own), peers: stable, rounds: 0 };
    this.#reached.clear();
    await this.#peers.close();
  }

  /** Sends a new nonce along with the status probes (a short round). Returns false if a whole round is needed. */
  async #shortRound(client: pg.Client, own: OwnFacts): Promise<boolean> {
    const stable = this.#stable;
    if (stable === null) return false;
    this.#stable = null;
    this.#calm = { rounds: 0, needed: calmRounds.again };
    if (stable.own !== textOf(own)) return false;
    const { nonce, lsn, dot } = await this.#drawNonce(client);
    const takeTurns = stable.peers.length > 1 && this.#schedule.everyMs <= this.#options.aliveMs / 3;
    const turn = stable.rounds++ % 2;
    const due = stable.peers.filter((peer, at) => !takeTurns || at % 2 === turn || peer.dot !== dot);
    const renewing = due.map(async (peer) => {
      const values = [bytesOf(nonce), lsn, checkOf(peer)];
      Object.assign(peer, { nonce, dot });
      return this.#options
        .statusOf?.(peer.name)
        ?.probeWith({ name: 'renew', text: renewSql, values })
        .catch(() => false); // a whole round follows, and handles the error
    });
    if (!(await Promise.all(renewing)).every(Boolean)) return false;
    await this.#forgetBefore(client, stable.peers.find((peer) => !due.includes(peer))?.nonce ?? nonce);
    this.#stable = stable;
    return true;
  }

  /**
   * Gets a new node number from the cluster, for a node whose spare number is already used. This needs a majority of
   * the voters.
   */
  async #drawNumber(): Promise<number> {
    const { node, peers } = this.#options;
    await using store = new TopologyStore([node, ...peers]);
    const number = nextNumber(await store.read());
    await store.propose({ kind: 'draw-number', name: node.name, number });
    return number;
  }

  /**
   * Handles a node that the other nodes have removed. It does not take a new node number, because that would not make
   * it a member again. A new node may have its name by now.
   */
  async #removed(client: pg.Client, own: PeerIdentity, peers: readonly PeerFacts[]): Promise<void> {
    const { node, onRenumbered } = this.#options;
    const problem = 'the other nodes have removed this node from the cluster';
    const isNode = own.number === (node.number as number);
    // If no peer has retired this number, the database may be a new node of which these peers have not heard yet.
    const isOld = peers.some(({ retired }) => retired);
    // Close the old database to writes here. A new node has taken its name, so only this loop still reaches it.
    if (!isNode && isOld && this.#problem !== problem)
      await this.#patiently((patient) => closeReturned(patient, node.name));
    await this.#trouble(client, problem);
    if (isNode) onRenumbered();
  }

  async #same(client: pg.Client, own: OwnFacts): Promise<void> {
    if (!own.confirmed) {
      await client.query(
        `update pgquorum.node set started = pg_postmaster_start_time(), identity_problem = null
         where number = $1 and setval('pgquorum.unconfirmed_us', pgquorum.server_start_us()) > 0`,
        [own.number],
      );
      await client.query(
        `delete from pgquorum.unconfirmed_field using pgquorum.node n where ${confirmedSql}`,
      );
      this.#options.logger.info(
        'the other nodes have confirmed that the server still has the same database after its start',
      );
    } else if (this.#problem !== null) await client.query('update pgquorum.node set identity_problem = null');
    this.#problem = null;
    await this.#sendNonce(client, own);
    this.#schedule.healthy?.();
    if (!own.confirmed || !own.noted) await noteOwn(client);
    if (this.#isOutdated(own)) this.#options.onRenumbered();
  }

  /** Whether this process knows the node or a peer by a number that is retired. */
  #isOutdated(own: OwnFacts): boolean {
    const { node, peers } = this.#options;
    return own.number !== (node.number as number) || peers.some(({ number }) => own.left.includes(number));
  }

  async #trouble(client: pg.Client, problem: string): Promise<void> {
    if (problem !== this.#problem) {
      this.#options.logger.warn(
        { problem },
        problem === unconfirmed.prepared
          ? 'nothing is replicated from or to the node until it is upgraded, or its preparation is cancelled'
          : 'the other nodes have not yet confirmed that the server still has the same database after its start',
      );
      await client.query('update pgquorum.node set identity_problem = $1', [problem]);
    }
    this.#problem = problem;
  }

  async #finish(client: pg.Client, own: OwnFacts, signal: AbortSignal): Promise<void> {
    await this.#patiently((patient) =>
      finishRenumbering(patient, signal, () => this.#adoptFromPeers(signal)),
    );
    this.#options.logger.warn({ number: own.number, former: own.former }, 'the node has a new number');
    await this.#sendNonce(client, own);
    this.#options.onRenumbered();
  }

  #patiently<T>(work: (client: pg.Client) => Promise<T>): Promise<T> {
    const options = { application, patience: 'brief', answerWithinMs: renumberedWithinMs } as const;
    return withConnection(this.#options.node.address, options, work);
  }

  /**
   * Learns from the peers which collections were dropped and which rows were deleted and purged. Asks only peers that
   * are confirmed. If all nodes were restored, there is no such peer, and nothing can be learned.
   */
  async #adoptFromPeers(signal: AbortSignal): Promise<void> {
    const { node, logger } = this.#options;
    const peers: pg.Client[] = [];
    for (const [name, peer] of this.#reached) {
      if (isLearner(this.#topology, name)) continue;
      const { rows } = await peer.query<{ able: boolean; starting: boolean }>(
        `select n.former is null and n.joining_since is null and ${confirmedSql} as able, n.former is null
          and n.identity_problem is null and not ${confirmedSql} as starting from pgquorum.node n`,
      );
      if (rows[0]?.starting === true)
        throw new PgquorumError(
          'not_ready',
          `node ${name} has just started and must first find out what was deleted in the meantime`,
        );
      if (rows[0]?.able === true) peers.push(peer);
    }
    if (peers.length === 0)
      return logger.warn(
        'no other node can say which rows were deleted after the backup: this node keeps them',
      );
    const others = this.#options.peers.map(({ address }) => address);
    const topology = await newestTopology(others);
    // There is no deadline for answers, because a collection may be large.
    await withConnection(node.address, { application: 'pgquorum collections' }, async (client) => {
      await reconcileNode(client, topology, { peers: others, logger });
      await recoverEmbedders(client, topology, { node: node.name, logger });
      await dropPurged({ client, peers, logger, signal });
      // Copy the request records from all these nodes. Each record must be on a majority of all nodes, but the resync
      // brings only the records of direct peers.
      for (const peer of peers) await copyRecords(peer, client, signal);
    });
  }

  /** Creates a nonce and stores it on the node before it is sent: the node must have every nonce that a peer has. */
  async #drawNonce(client: pg.Client): Promise<{ nonce: string; lsn: string; dot: string }> {
    this.#nonce = null;
    const nonce = randomId();
    const { rows } = await client.query<{ lsn: string; dot: string }>({
      name: 'sendNonce',
      // Use the WAL insert position: it is the end of a WAL record, and becomes durable together with the nonce. The
      // flush position may be in the middle of a record, and a crash would lose that record.
      text: `with sent as (insert into pgquorum.nonce (nonce, mirrored) values ($1, ${mirroredSql}) returning lsn)
        select s.lsn::text, d.last_value as dot from sent s, pgquorum.dot d`,
      values: [nonce],
    });
    return { nonce, ...rows[0]! };
  }

  async #sendNonce(client: pg.Client, own: PeerIdentity): Promise<void> {
    const { nonce, lsn } = await this.#drawNonce(client);
    let sent = 0;
    for (const [name, peer] of this.#reached) {
      if (!this.#guardians.some((guardian) => guardian.name === name)) continue;
      try {
        const remembered = await peer.query({
          name: 'remember',
          text: rememberSql,
          values: [own.name, own.number, nonce, lsn],
        });
        sent += remembered.rowCount ?? 0;
      } catch (cause) {
        // A peer that cannot write, such as a standby, gets a nonce later. The other peers must still get this nonce.
        // Close the session to the peer, because the session may stay read-only.
        if (!isOutOfService(cause)) throw cause;
        await this.#drop(name);
      }
    }
    if (sent < this.#guardians.length) return;
    this.#nonce = nonce;
    await this.#forgetBefore(client, nonce);
  }

  /**
   * Deletes old nonces. Call this only when all peers have `nonce` or a newer one: a peer that cannot be reached may
   * remember any old nonce. The nonces of the last minute stay, because another replicator may be about to send one.
   */
  async #forgetBefore(client: pg.Client, nonce: string): Promise<void> {
    if (monotonicMs() - this.#forgotMs > forgetEveryMs) {
      this.#forgotMs = monotonicMs();
      await client.query(
        `delete from pgquorum.nonce t using pgquorum.nonce last where last.nonce = $1
          and t.lsn < last.lsn and abs(extract(epoch from last.at - t.at)) > 60`,
        [nonce],
      );
    }
  }

  async #ask(own: PeerIdentity, asked: readonly ClusterNode[]): Promise<Map<string, PeerFacts>> {
    for (const name of this.#reached.keys())
      if (!asked.some((node) => node.name === name)) await this.#drop(name);
    const found = new Map<string, PeerFacts>();
    await Promise.all(
      asked.map(async (peer) => {
        try {
          const client = await this.#peers.on(peer.name);
          this.#reached.set(peer.name, client);
          const { rows } = await client.query<PeerFacts>({
            name: 'memory',
            text: memorySql,
            values: [own.name, own.number, own.spare ?? 0],
          });
          if (rows[0] === undefined) return;
          if (asked !== this.#guardians) await this.#learnGuardians(client, rows[0].index);
          found.set(peer.name, rows[0]);
        } catch (cause) {
          if (!isUnreachable(cause)) throw cause;
          await this.#drop(peer.name);
        }
      }),
    );
    return found;
  }

  async #adopt(peers: readonly PeerIdentity[]): Promise<void> {
    for (const peer of peers)
      if (await this.#patiently((patient) => adoptNumber(patient, peer)))
        this.#options.logger.warn({ peer: peer.name, number: peer.number }, 'another node has a new number');
  }

  async #client(): Promise<pg.Client> {
    if (this.#own !== null) return this.#own;
    const client = await connect(this.#options.node.address, {
      application,
      patience: 'brief',
      answerWithinMs: ownAnswerWithinMs,
    });
    const lost = new AbortController();
    client.once('end', () => lost.abort());
    this.#own = client;
    this.#lost = lost;
    // Give up while commits hang. Otherwise each round would leave one more session hanging on the server.
    if ((await readUnwritable(client)) === 'commits_hang')
      throw cannotWrite(this.#options.node.name, 'commits_hang');
    return client;
  }

  async #drop(name: string): Promise<void> {
    this.#reached.delete(name);
    await this.#peers.close(name);
  }

  async close(): Promise<void> {
    const own = this.#own;
    this.#stable = this.#nonce = null;
    this.#own = null;
    this.#lost = new AbortController();
    if (own !== null) await closeClient(own);
    this.#reached.clear();
    await this.#peers.close();
  }
}

const memoryOf = (peer: string, facts: PeerFacts, guardians: readonly ClusterNode[]): Memory => ({
  peer,
  isGuardian: guardians.some(({ name }) => name === peer),
  remembered:
    facts.remembered_number === null
      ? null
      : { number: facts.remembered_number, nonce: facts.nonce, lsn: BigInt(facts.lsn), agoMs: facts.ago_ms },
  readLsn: facts.read_lsn === null ? null : BigInt(facts.read_lsn),
  retired: facts.retired,
});

async function localOf(
  client: pg.Client,
  own: OwnFacts,
  memories: readonly Memory[],
): Promise<LocalIdentity> {
  const asked = memories.flatMap(({ remembered }) => remembered?.nonce ?? []);
  const { rows } = await client.query<{ nonces: string[]; oldest: string | null }>({
    name: 'nonces',
    text: `select coalesce(array_agg(t.nonce::text) filter (where t.nonce = any($1::uuid[])), '{}') as nonces,
       min(t.lsn)::text as oldest from pgquorum.nonce t`,
    values: [asked],
  });
  const { nonces, oldest } = rows[0]!;
  return {
    number: own.number,
    confirmed: own.confirmed,
    timeline: own.timeline,
    // Ignore the change of timeline after pg_upgrade, which starts at timeline 1 again. The node has taken no writes
    // since it was prepared.
    timelineNow: own.preparation === 'upgraded' ? own.timeline : own.timeline_now,
    sinceLsn: BigInt(own.since),
    nonces: new Set(nonces),
    oldestNonceLsn: oldest === null ? null : BigInt(oldest),
  };
}

/**
 * Caches the node number, so that writes know it without a query. While the cache is empty or outdated, each write
 * queries the number.
 */
export const noteOwn = (client: pg.Client): Promise<unknown> =>
  client.query(
    `select pgquorum.fill_number_cache() from pgquorum.node n
     where n.started = pg_postmaster_start_time() and not ${isNotedSql}`,
  );

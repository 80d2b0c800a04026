/**
 * Runs the commands with which etcd's scenario files drive a Raft group, and prints the same output as etcd.
 * Asynchronous storage writes are not implemented: `usesAsynchronousWrites` finds the files that need them.
 */
import type { MembershipChange } from '../membership.ts';
import type { Message } from '../message.ts';
import type { NodeId } from '../quorum.ts';
import type { Outcome } from '../raft.ts';
import type { RaftSettings } from '../settings.ts';
import { emptySnapshot, ScenarioNode, scenarioSettings } from './node.testing.ts';
import { booleanOf, numberOf, type Argument, type Command } from './scenario-file.testing.ts';
import {
  parseSteps,
  senderOf,
  shownFollowers,
  shownMessage,
  shownReady,
  shownSoftState,
  typeOf,
} from './shown.testing.ts';

export const usesAsynchronousWrites = (commands: readonly Command[]): boolean =>
  commands.some(({ args }) =>
    args.some(({ key, values }) => key === 'async-storage-writes' && booleanOf(values[0])),
  );

const messageTypes = new Set(
  [
    'Hup Beat Prop App AppResp Vote VoteResp Snap Heartbeat HeartbeatResp Unreachable SnapStatus CheckQuorum',
    'TransferLeader TimeoutNow ReadIndex ReadIndexResp PreVote PreVoteResp StorageAppend StorageAppendResp',
    'StorageApply StorageApplyResp ForgetLeader',
  ].flatMap((names) => names.split(' ').map((name) => `Msg${name}`)),
);

const outcomes: Readonly<Record<Outcome, string>> = {
  done: '',
  dropped: 'raft proposal dropped',
  stranger: 'raft: cannot step as peer not found',
};

/** Options of `add-nodes` that are settings of the core. */
const settingOf: Readonly<Record<string, (value: string) => Partial<RaftSettings>>> = {
  inflight: (value) => ({ inFlightMessagesMax: numberOf(value) }),
  prevote: (value) => ({ preVote: booleanOf(value) }),
  checkquorum: (value) => ({ checkQuorum: booleanOf(value) }),
  'max-committed-size-per-ready': (value) => ({ applyBytesMax: numberOf(value) || Infinity }),
  'disable-conf-change-validation': (value) => ({ refusedChanges: booleanOf(value) ? 'nothing' : 'order' }),
  'step-down-on-removal': (value) => ({ stepDownOnRemoval: booleanOf(value) }),
  'read-only': (value) => ({ leaseReads: oneOf({ safe: false, 'lease-based': true }, value) }),
  'async-storage-writes': (value) => {
    if (booleanOf(value)) throw new Error('asynchronous storage writes are not built');
    return {};
  },
};

function oneOf<T>(choices: Readonly<Record<string, T>>, value: string): T {
  if (!Object.hasOwn(choices, value))
    throw new Error(`"${value}" is none of ${Object.keys(choices).join(', ')}`);
  return choices[value]!;
}

const positional = (args: readonly Argument[]): string[] =>
  args.filter(({ values }) => values.length === 0).map(({ key }) => key);
const named = (args: readonly Argument[], key: string): readonly string[] =>
  args.filter((argument) => argument.key === key).flatMap(({ values }) => values);

const indented = (text: string): string => text.replace(/\n$/, '').replaceAll(/^/gm, '  ') + '\n';

const levels = ['DEBUG', 'INFO', 'WARN', 'ERROR', 'FATAL', 'NONE'];

export class Interaction {
  readonly #nodes: ScenarioNode[] = [];
  #messages: Message[] = [];
  #isQuiet = false;

  run(command: Command): string {
    const { name, args, input } = command;
    const [first, second] = positional(args);
    const node = (text = first): ScenarioNode => {
      const found = this.#nodes[numberOf(text) - 1];
      if (found === undefined) throw new Error(`there is no node ${text ?? ''}`);
      return found;
    };
    const print = (text: string): string => (this.#isQuiet ? '' : text);
    switch (name) {
      case '_breakpoint':
        return '';
      case 'add-nodes':
        return this.#addNodes(numberOf(first), args.slice(1));
      case 'campaign':
        return nothing(node().raft.campaign());
      case 'compact':
        return node().compact(numberOf(second))
          ? print(node().shownLog())
          : 'requested index is unavailable due to compaction';
      case 'deliver-msgs':
        return print(this.#deliverNamed(args));
      case 'forget-leader':
        return nothing(node().raft.forgetLeader());
      case 'log-level':
        return this.#setLevel(first!);
      case 'process-ready':
        return print(this.#each(args, 'handling Ready', (member) => this.#processReady(member)));
      case 'process-append-thread':
      case 'process-apply-thread':
        return print(this.#processThread(args, name.split('-')[1]!));
      case 'propose':
        return outcomes[node().raft.propose(Buffer.from(second!))];
      case 'propose-conf-change':
        return this.#proposeChange(node(), args, input);
      case 'raft-log':
        return print(node().shownLog());
      case 'raft-state':
        return print(this.#nodes.map(({ raft }) => shownSoftState(raft)).join(''));
      case 'report-unreachable':
        return nothing(node().raft.reportUnreachable(node(second).raft.id));
      case 'send-snapshot':
        return print(this.#sendSnapshot(node(), node(second)));
      case 'set-randomized-election-timeout':
        return nothing((node().raft.electionTimeout = numberOf(named(args, 'timeout')[0])));
      case 'stabilize':
        return this.#stabilizeAt(args);
      case 'status':
        return print(shownFollowers(node().raft.followers, node().raft.membership));
      case 'tick-election':
        return nothing(this.#tick(node(), node().settings.electionTicks));
      case 'tick-heartbeat':
        return nothing(this.#tick(node(), node().settings.heartbeatTicks));
      case 'transfer-leadership':
        return nothing(node(named(args, 'from')[0]).raft.transferLeader(node(named(args, 'to')[0]).raft.id));
      default:
        return 'unknown command';
    }
  }

  #addNodes(count: number, args: readonly Argument[]): string {
    let settings = scenarioSettings;
    const unknown = args.find(
      ({ key }) =>
        !['voters', 'learners', 'index', 'content'].includes(key) && !Object.hasOwn(settingOf, key),
    );
    if (unknown !== undefined) throw new Error(`add-nodes has no option ${unknown.key}`);
    for (const { key, values } of args)
      for (const value of values) settings = { ...settings, ...settingOf[key]?.(value) };
    const membership = {
      ...emptySnapshot.membership,
      voters: named(args, 'voters').map(numberOf),
      learners: named(args, 'learners').map(numberOf),
    };
    const index = numberOf(named(args, 'index').at(-1) ?? '0');
    const isEmpty = index + membership.voters.length + membership.learners.length === 0;
    if (!isEmpty && index <= 1) return 'index must be specified as > 1 due to bootstrap';
    const data = Buffer.from(named(args, 'content').join(''));
    const start = isEmpty ? emptySnapshot : { index, term: 1, membership, data };
    for (let added = 0; added < count; added += 1)
      this.#nodes.push(new ScenarioNode(this.#nodes.length + 1, settings, start));
    return '';
  }

  #setLevel(name: string): string {
    const level = levels.indexOf(name.toUpperCase());
    if (level === -1) return `log levels must be either of [${levels.join(' ')}]`;
    this.#isQuiet = level === levels.length - 1;
    return '';
  }

  #tick({ raft }: ScenarioNode, ticks: number): void {
    for (let tick = 0; tick < ticks; tick += 1) raft.tick();
  }

  #proposeChange({ raft }: ScenarioNode, args: readonly Argument[], input: string): string {
    const ways = { auto: 'auto', implicit: 'joint', explicit: 'joint-explicit' } as const;
    const way: MembershipChange['way'] = oneOf(ways, named(args, 'transition').at(-1) ?? 'auto');
    const isSingle = booleanOf(named(args, 'v1').at(-1) ?? 'false');
    const steps = parseSteps(input);
    if (isSingle && (steps.length > 1 || way !== 'auto'))
      return 'v1 conf change can only have one operation and no transition';
    return outcomes[
      raft.proposeMembership({ steps, way: isSingle ? 'single' : way, context: new Uint8Array() })
    ];
  }

  #sendSnapshot(from: ScenarioNode, to: ScenarioNode): string {
    const { id, hardState } = from.raft;
    const { snapshot } = from;
    const message: Message = { kind: 'snapshot', from: id, to: to.raft.id, term: hardState.term, snapshot };
    this.#messages.push(message);
    return shownMessage(message);
  }

  #each(args: readonly Argument[], what: string, run: (node: ScenarioNode) => string): string {
    const ids = positional(args).map(numberOf);
    if (ids.length === 1) return run(this.#nodes[ids[0]! - 1]!);
    return ids.map((id) => `> ${id} ${what}\n${indented(run(this.#nodes[id - 1]!))}`).join('');
  }

  /** Storage threads have work only with asynchronous storage writes, so this always reports none. */
  #processThread(args: readonly Argument[], work: string): string {
    return this.#each(args, `processing ${work} thread`, () => `no ${work} work to perform`);
  }

  #processReady(node: ScenarioNode): string {
    const ready = node.raft.ready();
    node.write(ready);
    node.apply(ready.committed);
    this.#messages.push(...ready.messages);
    node.raft.advance();
    return shownReady(ready);
  }

  #deliverNamed(args: readonly Argument[]): string {
    const type = named(args, 'type').at(-1);
    if (type !== undefined && !messageTypes.has(type)) throw new Error(`unknown message type ${type}`);
    const delivered = args.flatMap(({ key, values }) => {
      if (values.length === 0) return [this.#deliver(numberOf(key), false, type)];
      return key === 'drop' ? values.map((value) => this.#deliver(numberOf(value), true, type)) : [];
    });
    return delivered.join('') || 'no messages\n';
  }

  #deliver(to: NodeId, isDropped: boolean, type?: string): string {
    const isMeant = (message: Message): boolean =>
      message.to === to &&
      (type === undefined || typeOf(message) === type) &&
      !(isDropped && senderOf(message) === message.to);
    const messages = this.#messages.filter(isMeant);
    this.#messages = this.#messages.filter((message) => !isMeant(message));
    return messages
      .map((message) => {
        if (isDropped) return `dropped: ${shownMessage(message)}\n`;
        const outcome = outcomes[this.#nodes[to - 1]!.raft.step(message)];
        return `${shownMessage(message)}\n${outcome === '' ? '' : `${outcome}\n`}`;
      })
      .join('');
  }

  #stabilizeAt(args: readonly Argument[]): string {
    const [level] = named(args, 'log-level');
    const wasQuiet = this.#isQuiet;
    const problem = level === undefined ? '' : this.#setLevel(level);
    const ids = positional(args).map(numberOf);
    const nodes = ids.length === 0 ? [...this.#nodes] : ids.map((id) => this.#nodes[id - 1]!);
    const output = problem === '' ? this.#stabilize(nodes) : problem;
    const shown = this.#isQuiet ? '' : output;
    this.#isQuiet = wasQuiet;
    return shown;
  }

  #stabilize(nodes: readonly ScenarioNode[]): string {
    let output = '';
    for (let before = ' '; before !== output;) {
      before = output;
      for (const node of nodes)
        if (node.raft.hasReady())
          output += `> ${node.raft.id} handling Ready\n${indented(this.#processReady(node))}`;
      for (const { raft } of nodes)
        if (this.#messages.some(({ to }) => to === raft.id))
          output += `> ${raft.id} receiving messages\n${indented(this.#deliver(raft.id, false))}`;
    }
    return output;
  }
}

/** For commands that print nothing. */
const nothing = (_: unknown): string => '';

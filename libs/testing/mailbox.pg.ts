/** Creates a mailbox with its own connections, for a Raft member that runs outside a replicator. */
import type { RaftTransport } from '#core/raft/ports.ts';
import { ControlConnections } from '#core/topology/control/connections.pg.ts';
import { PostgresMailbox } from '#core/raft/mailbox.pg.ts';

export function mailboxOn(
  member: number,
  servers: ReadonlyMap<number, { readonly url: string }>,
  everyMs: number,
): RaftTransport {
  const connections = new ControlConnections([]);
  const mailbox = new PostgresMailbox({
    member,
    members: () => [...servers.keys()],
    connections: {
      on: (id) => connections.on({ name: String(id), url: servers.get(id)!.url, zone: '', weight: 1 }),
      drop: (id) => connections.close(String(id)),
    },
    everyMs,
  });
  return {
    start: (receive) => mailbox.start(receive),
    send: (envelopes) => mailbox.send(envelopes),
    stop: async () => {
      await mailbox.stop();
      await connections[Symbol.asyncDispose]();
    },
  };
}

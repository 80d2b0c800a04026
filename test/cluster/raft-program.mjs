/**
 * A user's program with one node of a replicated list of words, for raft-durable.test.ts. It prints the list that it
 * finds. Then it adds words until it is killed, and prints the place of each word that was acknowledged.
 */
import { GrpcRaftTransport, PostgresRaftStorage, RaftNode } from 'pgquorum';

const { id, url, ports, run } = JSON.parse(process.argv[2]);
const members = new Map(ports.map((port, at) => [at + 1, `127.0.0.1:${port}`]));
const print = (line) => process.stdout.write(`${JSON.stringify(line)}\n`);

let words = [];
const node = new RaftNode({
  id,
  voters: [...members.keys()],
  stateMachine: {
    apply: (command) => words.push(Buffer.from(command).toString()) - 1,
    snapshot: () => Buffer.from(JSON.stringify(words)),
    restore: (snapshot) => void (words = JSON.parse(Buffer.from(snapshot).toString())),
  },
  storage: new PostgresRaftStorage({ url, id }),
  transport: new GrpcRaftTransport({ listen: members.get(id), members: () => members }),
  settings: { snapshotThreshold: 25, requestTimeoutMs: 300_000 },
});
await node.start();
await node.readIndex();
print({ found: words });
for (let count = 0; ; count++) {
  const word = `${run} ${id} ${count}`;
  try {
    print({ word, place: await node.propose(Buffer.from(word)) });
  } catch (error) {
    // A node that catches up by a snapshot does not learn what became of its proposal.
    if (error.code !== 'write_outcome_unknown') throw error;
  }
}

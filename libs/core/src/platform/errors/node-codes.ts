/** Error codes for requests that name a node. A part of the registry in codes.ts. */
import { entry } from './code-entry.ts';

export const nodeCodes = {
  node_not_found: entry(
    404,
    'NOT_FOUND',
    false,
    'There is no such node',
    'List the nodes with GET /v1/cluster/nodes.',
  ),
  node_exists: entry(
    409,
    'ALREADY_EXISTS',
    false,
    'This name belongs, or belonged, to another node',
    'Choose another name, or remove the other node first. The name of a node that was declared lost ' +
      'cannot be used again.',
  ),
  node_reachable: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The node to be declared lost is running',
    'Remove the node without ?lost=true. It then first sends the other nodes the changes that only it has. To ' +
      'give up those changes, stop the server of the node first.',
  ),
  node_answers: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'A server answers at the address of the node to be declared lost',
    'The detail says what answered. A server that is starting, or that has no free connection, is alive: wait ' +
      'for it. If the data of the node is gone, repeat the request with ?despite=<answer>.',
  ),
  node_removed: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The node was removed from the cluster',
    'If the database was declared lost and is back, see docs/operating/nodes.md.',
  ),
  discovery_failed: entry(
    503,
    'UNAVAILABLE',
    true,
    'The nodes could not be found in DNS',
    'The detail says what DNS and the databases answered. Correct the records or PGQUORUM_DISCOVERY, and start ' +
      'again. See docs/start/your-databases.md.',
  ),
  last_node: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The last node cannot be removed',
    'No node would hold the rows. Add another node first.',
  ),
  rebalance_running: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'Another rebalance is running',
    'The detail names its job. Only one rebalance runs at a time: wait for that job or cancel it, then repeat the ' +
      'request.',
  ),
  membership_busy: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'Another node is joining or leaving',
    'The detail names the node. Nodes join and leave one at a time: repeat the request when the job of that ' +
      'node has ended.',
  ),
} as const;

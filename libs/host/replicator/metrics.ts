import { Counter, Gauge, Histogram, type Registry } from '#core/platform/observability/metrics.ts';
import { rowByRowMetric } from '#core/platform/observability/row-by-row.ts';

export class ReplicationMetrics {
  readonly applied: Counter<'origin' | 'target' | 'outcome'>;
  readonly conflicts: Counter<'origin' | 'target' | 'collection' | 'kind'>;
  readonly openConflicts: Gauge<'node' | 'collection'>;
  readonly batchSeconds: Histogram<'origin' | 'target'>;
  readonly sqlWaitSeconds: Histogram<'node' | 'level'>;
  readonly fed: Counter<'origin'>;
  readonly resolved: Counter<'node' | 'collection'>;
  readonly clashesResolved: Counter<'collection'>;
  readonly resolverFailures: Counter<'node' | 'collection'>;
  readonly unbuiltIndexes: Gauge<'node'>;
  readonly rowsChanged: Counter<'collection' | 'action'>;
  readonly resyncing: Gauge<'origin' | 'target'>;
  readonly edge: ReturnType<typeof edgeMetrics>;
  readonly verify: ReturnType<typeof verifyMetrics>;
  readonly merged: Counter<'origin' | 'target'>;
  readonly recovered: Counter<'outcome'>;
  readonly schemaAsks: Counter<'node' | 'need' | 'outcome'>;
  readonly loadChecks: Counter<'outcome'>;
  readonly running: Gauge<'loop'>;
  readonly restarts: Counter<'loop'>;
  readonly registry: Registry;

  constructor(registry: Registry) {
    this.registry = registry;
    const registers = [registry];
    this.applied = new Counter({
      name: 'pgquorum_changes_applied_total',
      help: 'Changes that a target has processed: written, or skipped because the target already had them.',
      labelNames: ['origin', 'target', 'outcome'],
      registers,
    });
    this.conflicts = new Counter({
      name: 'pgquorum_conflicts_found_total',
      help: 'Conflict records created while changes were applied.',
      labelNames: ['origin', 'target', 'collection', 'kind'],
      registers,
    });
    this.merged = mergedCounter(registry);
    this.openConflicts = new Gauge({
      name: 'pgquorum_conflicts_open',
      help: 'Open conflict records of a served node, by collection; counted by housekeeping.',
      labelNames: ['node', 'collection'],
      registers,
    });
    this.batchSeconds = batchHistogram(registry);
    this.sqlWaitSeconds = sqlWaitHistogram(registry);
    this.fed = new Counter({
      name: 'pgquorum_changes_fed_total',
      help: 'Changes of an origin appended to its topic, heartbeats included.',
      labelNames: ['origin'],
      registers,
    });
    this.schemaAsks = schemaAsksCounter(registry);
    this.loadChecks = loadChecksCounter(registry);
    this.recovered = recoveredCounter(registry);
    this.resolved = new Counter({
      name: 'pgquorum_conflicts_resolved_total',
      help: 'Conflicts resolved by custom resolvers.',
      labelNames: ['node', 'collection'],
      registers,
    });
    this.clashesResolved = clashesCounter(registry);
    this.resolverFailures = new Counter({
      name: 'pgquorum_resolver_failures_total',
      help: 'How often a custom resolver returned no usable result for a key. The conflicts stay open.',
      labelNames: ['node', 'collection'],
      registers,
    });
    this.unbuiltIndexes = unbuiltIndexesGauge(registry);
    this.rowsChanged = rowsChangedCounter(registry);
    this.resyncing = resyncingGauge(registry);
    this.edge = edgeMetrics(registry);
    this.verify = verifyMetrics(registry);
    this.running = new Gauge({
      name: 'pgquorum_loop_running',
      help: '1 while a loop of this process runs.',
      labelNames: ['loop'],
      registers,
    });
    this.restarts = restartsCounter(registry);
  }
}

const mergedCounter = (registry: Registry): Counter<'origin' | 'target'> =>
  new Counter({
    name: 'pgquorum_rows_merged_total',
    help: 'Rows that a target has written by merging the counters and columns of concurrent updates.',
    labelNames: ['origin', 'target'],
    registers: [registry],
  });

const unbuiltIndexesGauge = (registry: Registry): Gauge<'node'> =>
  new Gauge({
    name: 'pgquorum_indexes_unbuilt',
    help: 'Indexes that another node has created concurrently, and that are not valid here; counted between builds.',
    labelNames: ['node'],
    registers: [registry],
  });

const restartsCounter = (registry: Registry): Counter<'loop'> =>
  new Counter({
    name: 'pgquorum_loop_restarts_total',
    help: 'How often a loop of this process failed and was restarted.',
    labelNames: ['loop'],
    registers: [registry],
  });

const resyncingGauge = (registry: Registry): Gauge<'origin' | 'target'> =>
  new Gauge({
    name: 'pgquorum_edge_resyncing',
    help: '1 while a target copies changes that an edge has missed.',
    labelNames: ['origin', 'target'],
    registers: [registry],
  });

/** Metrics of the edges (replication from one node to another), other than those of applying changes. */
function edgeMetrics(registry: Registry) {
  const registers = [registry];
  const labelNames = ['origin', 'target'] as const;
  return {
    setAside: new Counter({
      name: 'pgquorum_changes_set_aside_total',
      help: 'Changes that could not be applied when they arrived: parked, or stored as dead letters.',
      labelNames: ['origin', 'target', 'outcome'] as const,
      registers,
    }),
    batches: new Counter({
      name: 'pgquorum_apply_batches_total',
      help: 'Apply transactions by their path: fast (one pipeline), slow (read first), or refused (fast, then slow).',
      labelNames: ['origin', 'target', 'path'] as const,
      registers,
    }),
    rowByRow: new Counter({ ...rowByRowMetric, registers }),
    queued: new Gauge({
      name: 'pgquorum_lane_changes',
      help: 'Changes that were read and wait for the lanes of an edge.',
      labelNames,
      registers,
    }),
    read: new Counter({
      name: 'pgquorum_edge_read_bytes_total',
      help: 'Bytes that an edge has read from its change log and from copied rows.',
      labelNames,
      registers,
    }),
    held: new Counter({
      name: 'pgquorum_edge_throttled_seconds_total',
      help: 'How long the bandwidth limit delayed an edge.',
      labelNames,
      registers,
    }),
    limit: new Gauge({
      name: 'pgquorum_bandwidth_limit_bytes_per_second',
      help: 'The bandwidth limit of each edge, and of all edges into a node together; 0 = no limit.',
      labelNames: ['of'] as const,
      registers,
    }),
  };
}

const recoveredCounter = (registry: Registry): Counter<'outcome'> =>
  new Counter({
    name: 'pgquorum_transaction_parts_recovered_total',
    help: 'Parts of transactions in doubt that this process has committed, aborted or redone, and failed attempts.',
    labelNames: ['outcome'],
    registers: [registry],
  });

const batchHistogram = (registry: Registry): Histogram<'origin' | 'target'> =>
  new Histogram({
    name: 'pgquorum_apply_batch_seconds',
    help: 'Duration of an apply transaction.',
    labelNames: ['origin', 'target'],
    buckets: [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 5],
    registers: [registry],
  });

const sqlWaitHistogram = (registry: Registry): Histogram<'node' | 'level'> =>
  new Histogram({
    name: 'pgquorum_await_replicas_seconds',
    help: 'Time until the replicas had the commits for which SQL sessions waited. Concurrent calls count once.',
    labelNames: ['node', 'level'],
    buckets: [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 5],
    registers: [registry],
  });

/** Metrics of anti-entropy. */
function verifyMetrics(registry: Registry) {
  const registers = [registry];
  const labelNames = ['collection'] as const;
  return {
    differences: new Counter({
      name: 'pgquorum_verify_differences_total',
      help: 'Keys for which verification found differences between nodes.',
      labelNames,
      registers,
    }),
    repaired: new Counter({
      name: 'pgquorum_verify_repaired_total',
      help: 'Differences that verification has repaired.',
      labelNames,
      registers,
    }),
    verifiedAt: new Gauge({
      name: 'pgquorum_verified_timestamp_seconds',
      help:
        'Time of the oldest verification among the shards that the node verifies; 0 = some shards were never ' +
        'verified.',
      labelNames: ['node', 'collection'] as const,
      registers,
    }),
    purged: new Counter({
      name: 'pgquorum_tombstones_purged_total',
      help: 'Tombstones that were purged on all nodes.',
      labelNames,
      registers,
    }),
    purgingWaits: new Gauge({
      name: 'pgquorum_purging_waits',
      help: '1 for the reason why the node cannot purge tombstones of a collection now. No value if it can.',
      labelNames: ['node', 'collection', 'reason'] as const,
      registers,
    }),
  };
}

const rowsChangedCounter = (registry: Registry): Counter<'collection' | 'action'> =>
  new Counter({
    name: 'pgquorum_job_rows_changed_total',
    help: 'Rows that jobs have deleted or patched by a filter.',
    labelNames: ['collection', 'action'],
    registers: [registry],
  });

const clashesCounter = (registry: Registry): Counter<'collection'> =>
  new Counter({
    name: 'pgquorum_clashes_resolved_total',
    help: 'Clashes of unique values that the rule of their collection has resolved.',
    labelNames: ['collection'],
    registers: [registry],
  });

const loadChecksCounter = (registry: Registry): Counter<'outcome'> =>
  new Counter({
    name: 'pgquorum_load_checks_total',
    help: 'How often the leader has measured the load of the nodes, to decide whether hot shards move.',
    labelNames: ['outcome'],
    registers: [registry],
  });

const schemaAsksCounter = (registry: Registry): ReplicationMetrics['schemaAsks'] =>
  new Counter({
    name: 'pgquorum_schema_asks_total',
    help: 'How often schema changes needed the role of the schema node, or the permit that closes the other nodes.',
    labelNames: ['node', 'need', 'outcome'],
    registers: [registry],
  });

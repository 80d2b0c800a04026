/** Other folders import health/ through this file. These parts talk to servers. */
export { listInDoubt } from './in-doubt.pg.ts';
export { StatusBoard, type ClusterStatus, type NodeView } from './status.pg.ts';
export { raiseVersion, readVersions, type VersionsView } from './versions.pg.ts';

export { EventStreams } from './boards/events.pg.ts';
export { JobBoard, type JobList } from './boards/jobs.pg.ts';

export { ControlBoard, type ControlReading } from './decisions/board.pg.ts';

export { readTraffic, type Traffic } from './traffic/samples.pg.ts';

export { watchReplication } from './watch/watch.pg.ts';

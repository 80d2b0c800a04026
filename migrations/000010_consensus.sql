-- The node's part in the Raft group of the cluster.

create table pgquorum.raft (
  only_row boolean not null default true,
  epoch bigint not null,
  member integer not null,
  server_started timestamptz not null,
  lineage text collate "C",
  nonce uuid,
  waits_for text collate "C",
  resume_asked timestamptz,
  term bigint not null default 0,
  vote integer,
  committed bigint not null default 0,
  base_index bigint not null default 0,
  base_term bigint not null default 0,
  snapshot_index bigint not null default 0,
  snapshot_term bigint not null default 0,
  membership jsonb,
  state bytea,
  starts jsonb not null default '{}',
  floor_index bigint not null default 0,
  floor_term bigint not null default 0,
  constraint raft_pkey primary key (only_row),
  constraint raft_only_row check (only_row)
);
comment on table pgquorum.raft is
  'What this node''s Raft member must not forget: its term, its vote, and the last snapshot of the state machine.';
comment on column pgquorum.raft.epoch is
  'Grows when a process takes over the member. A process with an older epoch can write nothing any more.';
comment on column pgquorum.raft.member is
  'The number of the member. It is not used again after these tables were lost.';
comment on column pgquorum.raft.server_started is
  'The start of the server on which the member last took part. After another start, its last votes may be missing.';
comment on column pgquorum.raft.lineage is
  'System identifier and timeline on which the member last took part. Null if it is known to have lost writes since.';
comment on column pgquorum.raft.nonce is
  'Each write draws a new one. A replicator that finds its last nonce after a start knows that nothing was lost.';
comment on column pgquorum.raft.waits_for is 'Why the member last had to wait after a start before it could take part.';
comment on column pgquorum.raft.resume_asked is
  'A start of the server after which an operator has allowed the member to resume unconfirmed.';
comment on column pgquorum.raft.base_index is 'Older entries are only in the snapshot.';
comment on column pgquorum.raft.starts is
  'The restarts of other members that this member knows. Their promises from before a restart no longer count.';
comment on column pgquorum.raft.floor_index is
  'The member may have confirmed entries up to here and lost them. It votes only for candidates that have them.';

create table pgquorum.raft_entry (
  index bigint not null,
  term bigint not null,
  kind text collate "C" not null,
  data bytea not null,
  constraint raft_entry_pkey primary key (index)
);
-- Large entries have vectors in base64. To compress them takes longer than to write them.
alter table pgquorum.raft_entry alter column data set storage external;
comment on table pgquorum.raft_entry is 'The Raft log, from the entry after raft.base_index on.';

-- Old rows stay until the receiver deletes them. It reads only above the last number that it knows, so an old
-- transaction that keeps dead rows does not slow it down.
create unlogged table pgquorum.raft_message (
  sender integer not null,
  number bigint not null,
  body text collate "C" not null,
  is_answered boolean,
  constraint raft_message_pkey primary key (sender, number)
);
alter table pgquorum.raft_message alter column body set storage external;
comment on table pgquorum.raft_message is
  'Raft messages to this node. Their senders write them here. They may get lost: Raft sends again what matters.';
comment on column pgquorum.raft_message.is_answered is
  'False: the sender of this heartbeat fetches the answer here. True: the answer is the same as the previous one.';

-- The archive: the changes of this node that are copied to a backup target after each scheduled backup.

create table pgquorum.archive (
  slot text collate "C" not null,
  backup text collate "C" not null,
  place text collate "C" not null,
  number smallint not null,
  tables jsonb,
  marks jsonb,
  first_position bigint,
  first_at timestamptz,
  position bigint,
  reached_at timestamptz,
  last_position bigint,
  whole_at timestamptz,
  until_at timestamptz,
  nodes text[] collate "C",
  in_parts boolean not null default false,
  outdated text collate "C",
  ended text collate "C",
  error text collate "C",
  constraint archive_pkey primary key (slot)
);
comment on table pgquorum.archive is
  'The archives that read the WAL of this node. A row stays until the archive of a later backup has taken over.';
comment on column pgquorum.archive.number is 'The number that this node had when the archive began.';
comment on column pgquorum.archive.tables is 'The archived tables and their columns. Null until the slot exists.';
comment on column pgquorum.archive.marks is 'Texts that change when these tables are altered or not published.';
comment on column pgquorum.archive.position is 'The target has all commits up to here. The slot is never further.';
comment on column pgquorum.archive.last_position is
  'Set when a table was altered: the last position at which it was known to be as in the backup.';
comment on column pgquorum.archive.whole_at is
  'The first moment that the backup can restore on all its nodes. Null while it has no manifest.';
comment on column pgquorum.archive.until_at is 'The first moment of a later backup. This archive ends there.';
comment on column pgquorum.archive.nodes is 'All nodes that the backup has dumped.';
comment on column pgquorum.archive.outdated is 'Why a new backup is needed, although this archive may continue.';
comment on column pgquorum.archive.ended is 'Why this archive cannot continue. Its slot is dropped.';
comment on column pgquorum.archive.error is 'The last failure, until a file is written again.';

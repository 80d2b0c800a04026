import { MemoryLog, type MemoryLogReader } from '#core/changelog/memory.ts';
import { beforeAll } from '#core/model/changes/change.ts';
import { changeLogContract } from './change-log.ts';
import { BatchSource, collection } from './log-batches.ts';

changeLogContract('memory', {
  readers: 'many',
  open: async () => {
    const source = new BatchSource();
    const log = new MemoryLog({ origin: source.origin });
    const writer = log.appender();
    return {
      collection,
      write: (ops) => writer.append(source.parts(ops)),
      openReader: async () => log.reader(),
      beginning: async () => beforeAll,
      forget: async () => log.trim(log.held().end),
      bytesAhead: (reader) => (reader as MemoryLogReader).bytesAhead,
      bytesAheadMax: 1_000_000,
      close: () => writer.close(),
    };
  },
});

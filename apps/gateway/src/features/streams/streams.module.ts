import { Module } from '@nestjs/common';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { EventStreams } from '#core/data/events/stream.pg.ts';
import { provide, settingsToken } from '../../core.module.ts';
import { openChangeStreams } from './change-streams.ts';
import { ChangesController } from './changes.controller.ts';
import { ChangeOperations } from './changes.ts';
import { EventsController } from './events.controller.ts';
import { EventOperations } from './events.ts';
@Module({
  controllers: [EventsController, ChangesController],
  providers: [
    provide(EventOperations, [Nodes], (nodes) => new EventOperations(new EventStreams(nodes))),
    provide(
      ChangeOperations,
      [settingsToken, Nodes, CollectionDirectory],
      (settings, nodes, directory) =>
        new ChangeOperations({ streams: openChangeStreams(settings, nodes), directory }),
    ),
  ],
})
export class StreamsModule {}

/** Shows what each node has of one row, for a person who looks into a lag or a conflict. It repairs nothing. */
import type { RoutedNode } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { VersionView } from '../../model/versioning/version-view.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { detailOf } from '../../postgres/sqlstate.ts';
import type { KeyItem } from '../replica/writes.ts';
import type { Router } from '../routing/router.ts';
import { versionOf } from './stored-vector.ts';

export interface RowReplica {
  readonly node: string;
  readonly state: 'present' | 'deleted' | 'absent' | 'unknown';
  readonly version: VersionView | null;
  readonly problem?: string;
}

/** Asks the replicas of the row's shard, and the learners, all at once. They are listed by name. */
export function readRowReplicas(
  router: Router,
  collection: CollectionRow,
  { item, deadline }: { readonly item: KeyItem; readonly deadline: Deadline },
): Promise<RowReplica[]> {
  const read = async (node: RoutedNode): Promise<Omit<RowReplica, 'node'>> => {
    if (!node.isUp) return { state: 'unknown', version: null, problem: 'the node does not answer' };
    try {
      const rows = await router.replicas
        .of(node)
        .readRows({ collection, items: [item], deadline }, { token: null, siblings: false });
      const row = rows?.get(item.id);
      if (row === undefined) return { state: 'absent', version: null };
      const version = versionOf(row, (number) => router.nodes.nameOf(number));
      return { state: row.present ? 'present' : 'deleted', version };
    } catch (cause) {
      return { state: 'unknown', version: null, problem: detailOf(cause) };
    }
  };
  const nodes = router.readersOf(collection, item.shard).toSorted((a, b) => a.name.localeCompare(b.name));
  return Promise.all(nodes.map(async (node) => ({ node: node.name, ...(await read(node)) })));
}

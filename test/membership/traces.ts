/** Finds the traces of a node on other nodes and on the broker. */
import { Kafka, logLevel } from 'kafkajs';
import type { Cluster } from '../harness/cluster.ts';

export async function topicsOf({ brokers, name }: Cluster): Promise<string[]> {
  const admin = new Kafka({ brokers: [...brokers], logLevel: logLevel.NOTHING }).admin();
  await admin.connect();
  try {
    return (await admin.listTopics()).filter((topic) => topic.startsWith(`pgquorum.${name}.`)).sort();
  } finally {
    await admin.disconnect();
  }
}

/** Everything on a node that has the name or number of a node: slots of the cluster, publications and rows. */
export async function tracesOn(
  cluster: Cluster,
  node: number,
): Promise<{ slots: string[]; publications: string[]; origins: number[]; names: string[] }> {
  const of = async (sql: string, values: unknown[] = []): Promise<string[]> =>
    (await cluster.query<{ one: string }>(node, sql, values)).map(({ one }) => one);
  const initialized = (await of(`select to_regclass('pgquorum.node')::text as one`))[0] !== null;
  const origins = initialized
    ? await of(
        `select distinct origin::text as one
          from (select origin from pgquorum.source union all select origin from pgquorum.progress union all
          select origin from pgquorum.resync
           union all select origin from pgquorum.pause union all select origin from pgquorum.parked union all
           select origin from pgquorum.watched union all select target from pgquorum.watched) o`,
      )
    : [];
  return {
    slots: await of(
      `select slot_name as one from pg_replication_slots where database = current_database()
        and starts_with(slot_name, $1) order by 1`,
      [`pgquorum_${cluster.name}_`],
    ),
    publications: await of('select pubname as one from pg_publication'),
    origins: origins.map(Number).sort((a, b) => a - b),
    names: initialized
      ? await of(
          `select distinct name as one from (select m.name from pgquorum.member m where not m.retired
            union all select r.name from pgquorum.remembered r) n order by 1`,
        )
      : [],
  };
}

/** How SQL reads a setting of the topology. Pure. */

/** An SQL expression: the value of the setting as jsonb, as far as this node knows. It is null if there is none. */
export function settingSql(name: string): string {
  return `(select nullif(p.value -> 'value', 'null') from pgquorum.topology_part p
    where p.kind = 'settings' and p.name = '${name}')`;
}

/** The options of a verification, as arguments of the job and as the body of a request. Pure. */
import { invalid } from '../../platform/requests/fields.ts';

export type Repair =
  | { readonly kind: 'none' }
  | { readonly kind: 'merge' }
  /** Like `merge`. In addition, if rows were changed without firing the triggers, the row of `node` wins. */
  | { readonly kind: 'prefer'; readonly node: string };

export interface VerifyRequest {
  /** Null: all collections. */
  readonly collection: string | null;
  /** Always true with `prefer`. */
  readonly deep: boolean;
  readonly repair: Repair;
}

export interface VerifyArguments {
  readonly collection?: string;
  readonly deep?: boolean;
  /** `none`, `merge` or `prefer:<node>`. */
  readonly repair?: string;
}

/** `nodes`: the names of all nodes of the cluster. */
export function parseVerifyRequest(
  { collection, deep, repair = 'none' }: VerifyArguments,
  nodes: readonly string[],
): VerifyRequest {
  const parsed = parseRepair(repair, nodes);
  if (parsed.kind === 'prefer' && deep === false)
    throw invalid(
      'deep: must be true for prefer:<node>, because only a deep comparison finds rows that were changed while ' +
        'triggers were disabled',
    );
  return { collection: collection ?? null, deep: deep ?? parsed.kind === 'prefer', repair: parsed };
}

function parseRepair(text: string, nodes: readonly string[]): Repair {
  if (text === 'none' || text === 'merge') return { kind: text };
  const node = text.slice('prefer:'.length);
  if (!nodes.includes(node)) throw invalid(`repair: there is no node ${node}`);
  return { kind: 'prefer', node };
}

/** The inverse of `parseVerifyRequest`. */
export const verifyArguments = ({ collection, deep, repair }: VerifyRequest) => ({
  ...(collection === null ? {} : { collection }),
  deep,
  repair: repair.kind === 'prefer' ? `prefer:${repair.node}` : repair.kind,
});

/**
 * A derived write only adds a value that is computed from the row: the embedding of its text. It must never make the
 * write of a user lose, or conflict with such a write. Its source is the user's version from which it was computed. In
 * conflicts, the derived write is treated like its source:
 *
 * - The derived write comes right after its source in the version order. Every other write that has seen the source is
 *   greater, because that write adds `writeStep` to the hlc. But if a concurrent write has exactly the hlc of the
 *   source, the derived write breaks that tie in favor of the source. So a write beyond ONE first fetches the
 *   acknowledged writes of its key, and is not concurrent with them (quorum/writes/row-writes.ts).
 * - The derived write has seen only what its source had seen, so the key's open conflicts stay open. But a clock always
 *   covers all earlier writes of its own node. So a node must not make a derived write while one of its own writes is
 *   the loser of an open conflict on the key, or the source of such a loser.
 * - A write that has seen the source replaces the derived write too (merge.ts).
 *
 * The request id of a derived write names its source. The update trigger has the same rule (tables/trigger.ts),
 * and pgquorum.derived_request makes the same id. Pure.
 */
import type { Dot, HlcValue, NodeNumber } from '../clocks/dot.ts';
import type { Version } from './version.ts';

/** A write that is not derived raises the hlc of its key at least by this. Derived writes fit in between. */
export const writeStep = 16;

/** The lowest possible hlc of a write that has seen a version with this hlc. */
export const hlcAfter = (hlc: HlcValue): HlcValue => (hlc + BigInt(writeStep)) as HlcValue;

/** The UUID version digit in the request ids of derived writes. No standard uses this version. */
const derivedVersion = 'e';

const hex = (value: number, digits: number): string =>
  value.toString(16).padStart(digits, '0').slice(-digits);

/**
 * The request id of a derived write. It ends with the counter of the write's dot. So a version that got a new dot but
 * kept the id does not count as derived.
 */
function requestOf(source: Dot, counter: number): string {
  const dot = hex(source.origin, 4) + hex(source.counter, 14);
  const digits = dot.slice(0, 12) + derivedVersion + dot.slice(12) + hex(counter, 13);
  return digits.replace(/^(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-');
}

/** The dot of the user's version from which a derived write was computed. Null if the write is not derived. */
export function sourceOf({ request, dot }: Pick<Version, 'request' | 'dot'>): Dot | null {
  if (request?.[14] !== derivedVersion) return null;
  const digits = request.replaceAll('-', '');
  if (!digits.endsWith(hex(dot.counter, 13))) return null;
  const counter = parseInt(digits.slice(4, 12) + digits.slice(13, 19), 16);
  return { origin: parseInt(digits.slice(0, 4), 16) as NodeNumber, counter };
}

export const isDerived = (version: Pick<Version, 'request' | 'dot'>): boolean => sourceOf(version) !== null;

/** Makes the version of a derived write that replaces the version `before`. `dot` identifies the new write. */
export const derivedAfter = (before: Version, dot: Dot): Version => ({
  ...before,
  hlc: (before.hlc + 1n) as HlcValue,
  dot,
  clock: { ...before.clock, [dot.origin]: dot.counter },
  request: requestOf(sourceOf(before) ?? before.dot, dot.counter),
});

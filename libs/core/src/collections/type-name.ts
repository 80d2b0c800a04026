/** Whether a column of this base type may have the numbers of large objects. So does pgquorum.names_large_objects. */
export const namesLargeObjects = (baseTypeName: string): boolean => /^(_?oid|_lo)$/.test(baseTypeName);

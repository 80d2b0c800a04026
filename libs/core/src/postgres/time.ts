/** SQL: a timestamp as ms since 1970. Pure. */
export const msSql = (time: string): string => `(extract(epoch from ${time}) * 1000)::float8`;

/** State of a module in test/. Each test file must get its own. */
let count = 0;

export function next(): number {
  count += 1;
  return count;
}

/** Structural sharing, which lets memoized React components skip unchanged data. */

/** Return a value equal to `current` that reuses every unchanged subtree of `previous`. */
export function reuseUnchanged<Value>(previous: unknown, current: Value): Value {
  if (typeof previous !== 'object' || previous === null || typeof current !== 'object' || current === null) {
    return current;
  }
  const old = previous as Record<string, unknown>;
  const entries = Object.entries(current).map(([name, value]) => [name, reuseUnchanged(old[name], value)] as const);
  if (
    entries.length === Object.keys(old).length &&
    entries.every(([name, value]) => name in old && old[name] === value)
  ) {
    return previous as Value;
  }
  return (Array.isArray(current) ? entries.map(([, value]) => value) : Object.fromEntries(entries)) as Value;
}

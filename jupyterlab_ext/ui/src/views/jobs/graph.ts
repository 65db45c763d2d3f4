/** Layout of a job's stage graph in vertical lanes, like `git log --graph`. */

export interface GraphRow {
  /** The lane of the stage's dot. */
  readonly lane: number;
  /** The lanes of the stage's dependencies. */
  readonly incoming: readonly number[];
  /** The lanes that continue to the next row. */
  readonly outgoing: readonly number[];
}

/** Lay out topologically sorted stages. A stage occupies its lane until its last dependent. */
export function layoutGraph(
  stages: readonly { readonly id: string; readonly dependencies: readonly string[] }[]
): readonly GraphRow[] {
  const lastDependent = new Map(
    stages.flatMap(({ dependencies }, row) => dependencies.map(source => [source, row] as const))
  );
  const lanes: (string | null)[] = []; // The ID of the stage that occupies each lane.
  return stages.map(({ id, dependencies }, row) => {
    const findLanes = (predicate: (source: string) => boolean) =>
      lanes.flatMap((source, index) => (source !== null && predicate(source) ? [index] : []));
    const incoming = findLanes(source => dependencies.includes(source));
    for (const index of findLanes(source => lastDependent.get(source) === row)) {
      lanes[index] = null;
    }
    const free = [...incoming, ...lanes.keys()].find(index => lanes[index] === null);
    const lane = free ?? lanes.length;
    if ((lastDependent.get(id) ?? row) > row) {
      lanes[lane] = id;
    }
    return { lane, incoming, outgoing: findLanes(() => true) };
  });
}

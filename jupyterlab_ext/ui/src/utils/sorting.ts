/** Table sorting. */

export interface Sort<Column extends string> {
  readonly column: Column;
  readonly descending: boolean;
}

/** Return the sort after a header click. Names start ascending and numbers descending. A second click reverses. */
export function toggleSort<Column extends string>(sort: Sort<Column>, column: Column): Sort<Column> {
  if (sort.column === column) {
    return { column, descending: !sort.descending };
  }
  return { column, descending: column !== 'name' };
}

/** Return the rows sorted by the selected column. Null values always come last. Ties are sorted by name. */
export function sortRows<Row, Column extends string>(
  rows: Iterable<Row>,
  sort: Sort<Column>,
  compareNames: (left: Row, right: Row) => number,
  value: (row: Row, column: Exclude<Column, 'name'>) => number | null
): Row[] {
  const list = [...rows].sort(compareNames);
  const column = sort.column;
  if (column === 'name') {
    return sort.descending ? list.reverse() : list;
  }
  const sign = sort.descending ? -1 : 1;
  return list.sort((left, right) => {
    const [a, b] = [left, right].map(row => value(row, column as Exclude<Column, 'name'>)) as [
      number | null,
      number | null
    ];
    return a === null || b === null ? Number(a === null) - Number(b === null) : sign * (a - b);
  });
}

import * as React from 'react';

import type { Backend, TaskSelection } from './backend';
import type { DetailsByKind } from './details';

const POLL_INTERVAL_MS = 2000;

export interface QueryResult<Data> {
  readonly data: Data | null;
  /** The error of the latest request. `data` then keeps its previous value. */
  readonly error: string | null;
}

/** Poll the driver for details while `container` is visible. */
export function useDetails<Kind extends keyof DetailsByKind>(
  backend: Backend,
  kind: Kind,
  name: string,
  container: React.RefObject<HTMLElement>,
  cluster = '',
  selection: TaskSelection = {}
): QueryResult<DetailsByKind[Kind]> {
  const [result, setResult] = React.useState<QueryResult<DetailsByKind[Kind]>>({ data: null, error: null });
  const selectionKey = JSON.stringify(selection);
  React.useEffect(() => {
    let active = true;
    let timer = 0;
    const poll = async () => {
      // An element in a hidden panel has no client rects.
      if (!document.hidden && container.current?.getClientRects().length) {
        const update = await backend.getDetails(kind, name, cluster, selection).then(
          data => ({ data: data as DetailsByKind[Kind], error: null }),
          (failure: Error) => ({ error: failure.message })
        );
        if (active) {
          setResult(previous => ({ ...previous, ...update }));
        }
      }
      if (active) {
        timer = window.setTimeout(() => void poll(), POLL_INTERVAL_MS);
      }
    };
    void poll();
    return () => {
      active = false;
      window.clearTimeout(timer);
    };
  }, [backend, kind, name, container, cluster, selectionKey]);
  return result;
}

/** Navigation from a notebook's progress bar to its stage in the Jobs view. */

import * as React from 'react';

/** Requests are compared by identity, so the same stage can be requested again. */
export interface FocusRequest {
  readonly stage: string;
}

/** Call `open` for each new request, then focus the stage's row. Attach the returned ref to the rows' container. */
export function useStageFocus(focusRequest: FocusRequest | null, open: () => void): React.RefObject<HTMLDivElement> {
  const container = React.useRef<HTMLDivElement>(null);
  const handled = React.useRef<FocusRequest | null>(null);
  React.useEffect(() => {
    if (focusRequest) {
      open();
    }
    // eslint-disable-next-line react-hooks/exhaustive-deps
  }, [focusRequest]);
  // Check after every render, because the row may arrive with a later feed message.
  React.useEffect(() => {
    const row =
      focusRequest && focusRequest !== handled.current ? findStageRow(container.current, focusRequest.stage) : null;
    if (row) {
      handled.current = focusRequest;
      row.tabIndex = -1;
      row.focus();
      row.scrollIntoView({ block: 'nearest' });
    }
  });
  return container;
}

function findStageRow(container: HTMLElement | null, stage: string): HTMLElement | null {
  const titles = container?.querySelectorAll<HTMLElement>('li strong[title]') ?? [];
  return (
    Array.from(titles)
      .find(({ title }) => title === stage)
      ?.closest('li') ?? null
  );
}

/** A navigation stack of node, task and batch job detail pages. */

import * as React from 'react';

import type { Action, Backend } from '../api/backend';
import type { MeshState } from '../api/feed';
import type { TaskId } from '../api/topics';
import { ErrorBoundary } from './error_boundary';

export interface Route {
  readonly kind: 'node' | 'task' | 'job';
  readonly name: string;
  /** The cluster of a task. Empty for other pages. */
  readonly cluster: string;
}

export interface Navigation {
  /** The top of the stack, or null if no page is open. */
  readonly route: Route | null;
  readonly openNode: (name: string) => void;
  readonly openTask: (task: TaskId) => void;
  readonly openJob: (id: string) => void;
  readonly back: () => void;
  /** Clear the stack. */
  readonly close: () => void;
}

export function useNavigation(): Navigation {
  const [stack, setStack] = React.useState<readonly Route[]>([]);
  return React.useMemo(
    () => ({
      route: stack[stack.length - 1] ?? null,
      openNode: name => setStack(previous => [...previous, { kind: 'node', name, cluster: '' }]),
      openTask: ({ key, cluster }) => setStack(previous => [...previous, { kind: 'task', name: key, cluster }]),
      // The job list stays visible in the wide layout, so one job's page replaces another's.
      openJob: name => setStack(previous => [...previous.filter(({ kind }) => kind !== 'job'), { kind: 'job', name, cluster: '' }]),
      back: () => setStack(previous => previous.slice(0, -1)),
      close: () => setStack([])
    }),
    [stack]
  );
}

/** Return the feed topics that a page needs. */
export function getRouteTopics(route: Route | null): readonly string[] {
  return route?.kind === 'node' ? [`node:${route.name}`] : [];
}

export interface PageProps {
  readonly mesh: MeshState;
  readonly allowedActions: readonly Action[];
  readonly backend: Backend;
  readonly navigation: Navigation;
}

/** A page with a title and a back button. Escape also goes back. */
export function PageFrame(props: {
  name: string;
  state?: React.ReactNode;
  onClose: () => void;
  children: React.ReactNode;
}): React.ReactElement {
  const { onClose } = props;
  const back = React.useRef<HTMLButtonElement>(null);
  React.useEffect(() => back.current?.focus(), []);
  React.useEffect(() => {
    // If the focused button was removed after its action, key events go to the document body.
    const onKeyDown = (event: KeyboardEvent) => {
      if (event.key === 'Escape' && document.activeElement === document.body && back.current?.getClientRects().length) {
        onClose();
      }
    };
    document.addEventListener('keydown', onKeyDown);
    return () => document.removeEventListener('keydown', onKeyDown);
  }, [onClose]);
  return (
    <section
      className="jp-Mesh-view"
      aria-label={props.name}
      onKeyDown={event => {
        if (event.key === 'Escape') {
          onClose();
        }
      }}
    >
      <div className="jp-Mesh-back">
        <button type="button" ref={back} onClick={onClose} aria-label="Back">
          ‹
        </button>
        <h3 title={props.name}>{props.name}</h3>
        {props.state}
      </div>
      <ErrorBoundary>{props.children}</ErrorBoundary>
    </section>
  );
}

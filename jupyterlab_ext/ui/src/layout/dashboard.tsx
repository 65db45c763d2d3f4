/** The root component, shared by JupyterLab and the standalone page. */

import * as React from 'react';

import { ANONYMOUS, Backend, User } from '../api/backend';
import type { MeshModel } from '../api/model';
import { ErrorBoundary } from '../components/error_boundary';
import { formatAnnouncement, pluralize } from '../utils/format';
import type { FocusRequest } from '../views/jobs/use_stage_focus';
import { DriverLinks } from './drivers';
import { Header, NoticeBox } from './header';
import { SignIn } from './sign_in';
import { TabbedLayout } from './tabbed';
import { WideLayout } from './wide';

/** `wide` shows the views side by side. `onExpand` adds a button that opens the dashboard in the main area. */
export function Dashboard(props: {
  model: MeshModel;
  backend: Backend;
  wide?: boolean;
  onExpand?: (() => void) | undefined;
  focusRequest?: FocusRequest | null;
}): React.ReactElement {
  const { model, backend } = props;
  const mesh = React.useSyncExternalStore(model.subscribe, model.getState);
  const { totals, notice } = mesh;
  const user = useUser(backend, notice === null);
  const Layout = props.wide ? WideLayout : TabbedLayout;
  return (
    <>
      <div className="jp-Mesh-title">
        <h2>Mesh</h2>
        {totals ? <span className="jp-Mesh-size">{pluralize(totals.nodes, 'node')}</span> : null}
        {props.wide && user.name ? <span className="jp-Mesh-size">{`signed in as ${user.name}`}</span> : null}
        <span className={`jp-Mesh-live ${notice ? 'jp-Mesh-disconnected' : ''}`}>
          {notice ? 'disconnected' : 'live'}
        </span>
        {props.onExpand ? (
          <button
            type="button"
            className="jp-Mesh-button"
            title="Open in main area"
            aria-label="Open in main area"
            onClick={props.onExpand}
          >
            <svg className="jp-Mesh-icon" viewBox="0 0 16 16" aria-hidden="true">
              <path d="M9.5 2.5h4v4M6.5 13.5h-4v-4M13.5 2.5l-4.5 4.5M2.5 13.5l4.5-4.5" />
            </svg>
          </button>
        ) : null}
      </div>
      <p className="jp-Mesh-srOnly" role="status" aria-live="polite">
        {totals && !notice ? formatAnnouncement(totals) : ''}
      </p>
      {notice ? (
        <NoticeBox notice={notice} stale={totals !== null}>
          {backend.checkServer && notice.kind === 'server' ? <DriverLinks mesh={mesh} /> : null}
        </NoticeBox>
      ) : null}
      {notice?.kind === 'token' && backend.signIn ? <SignIn signIn={backend.signIn} /> : null}
      {totals ? (
        <div className={`jp-Mesh-body ${notice ? 'jp-Mesh-stale' : ''}`}>
          <ErrorBoundary>
            <Header totals={totals} mesh={mesh} />
          </ErrorBoundary>
          <Layout
            mesh={mesh}
            setTopics={model.setTopics}
            allowedActions={user.actions}
            backend={backend}
            focusRequest={props.focusRequest ?? null}
            sidebar={props.onExpand !== undefined}
          />
        </div>
      ) : null}
    </>
  );
}

/** Fetch the user after every reconnect, because the login may have changed. */
function useUser(backend: Backend, live: boolean): User {
  const [user, setUser] = React.useState(ANONYMOUS);
  React.useEffect(() => {
    if (live) {
      backend.getUser().then(setUser, () => setUser(ANONYMOUS));
    }
  }, [backend, live]);
  return user;
}

/** Entry point of the standalone dashboard, which the driver and `mesh ui` serve. */

import * as React from 'react';
import { createRoot } from 'react-dom/client';

import { MeshModel } from '../api/model';
import { Dashboard } from '../layout/dashboard';
import { signInFromUrl, StandaloneBackend } from './backend';

const WIDE_QUERY = window.matchMedia('(min-width: 960px)');

function Page(props: { backend: StandaloneBackend; model: MeshModel }): React.ReactElement {
  const wide = React.useSyncExternalStore(
    onChange => {
      WIDE_QUERY.addEventListener('change', onChange);
      return () => WIDE_QUERY.removeEventListener('change', onChange);
    },
    () => WIDE_QUERY.matches
  );
  return (
    <>
      <h1 className="jp-Mesh-srOnly">ComputeMesh</h1>
      <Dashboard {...props} wide={wide} />
    </>
  );
}

async function start(root: HTMLElement): Promise<void> {
  await signInFromUrl();
  const backend = new StandaloneBackend();
  const model = new MeshModel(backend);
  // Disconnect while the page is hidden.
  const syncConnection = () => (document.hidden ? model.close() : model.open());
  document.addEventListener('visibilitychange', syncConnection);
  syncConnection();
  createRoot(root).render(<Page backend={backend} model={model} />);
}

// Opening a new sign-in link in this tab changes only the fragment, which does not reload the page.
window.addEventListener('hashchange', () => window.location.reload());
// Service workers require localhost or a trusted certificate. The page also works without one.
navigator.serviceWorker?.register('service-worker.js').catch(() => undefined);
void start(document.getElementById('mesh') as HTMLElement);

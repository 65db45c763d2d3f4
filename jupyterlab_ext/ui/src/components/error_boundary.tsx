/** Confines a rendering error to one view. */

import * as React from 'react';

export class ErrorBoundary extends React.Component<{ children: React.ReactNode }, { error: Error | null }> {
  state: { error: Error | null } = { error: null };

  static getDerivedStateFromError(error: Error): { error: Error } {
    return { error };
  }

  render(): React.ReactNode {
    const { error } = this.state;
    if (error === null) {
      return this.props.children;
    }
    return (
      <div className="jp-Mesh-notice jp-Mesh-warning" role="alert">
        <strong>Cannot display this view</strong>
        <p>{`Unexpected data (${error.message}). Check that the driver and the dashboard have the same version.`}</p>
        <button type="button" className="jp-Mesh-button" onClick={() => this.setState({ error: null })}>
          Try again
        </button>
      </div>
    );
  }
}

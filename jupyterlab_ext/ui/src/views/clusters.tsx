/** The Clusters view: each user's scheduler and workers, and their share of the mesh. */

import * as React from 'react';

import type { Backend } from '../api/backend';
import type { MeshState } from '../api/feed';
import { Cluster, getTopic } from '../api/topics';
import { ActionButton, Placeholder, PropertyList } from '../components/common';
import { formatCount, pluralize } from '../utils/format';

export function ClustersView(props: { mesh: MeshState; backend: Backend }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'clusters');
  if (!data) {
    return <Placeholder error={error} />;
  }
  if (data.clusters.length === 0) {
    return <p className="jp-Mesh-empty">No clusters. A user’s cluster starts with their first task.</p>;
  }
  // The sort is stable, so the other rows keep the driver's order.
  const clusters = [...data.clusters].sort((left, right) => Number(right.accessible) - Number(left.accessible));
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Clusters" tabIndex={0}>
      <table className="jp-Mesh-clusterTable" aria-label="Clusters">
        <thead>
          <tr>
            <th scope="col">User</th>
            <th scope="col">Workers</th>
            <th scope="col">Slots</th>
            <th scope="col">Demand</th>
          </tr>
        </thead>
        {clusters.map(cluster => (
          <ClusterRows key={cluster.id} cluster={cluster} backend={props.backend} />
        ))}
      </table>
    </div>
  );
}

function ClusterRows(props: { cluster: Cluster; backend: Backend }): React.ReactElement {
  const { cluster } = props;
  const failed = `${pluralize(cluster.failed_node_count, 'node')} failed to build the environment`;
  return (
    <tbody>
      <tr>
        <th scope="row">{cluster.user}</th>
        <td>{formatCount(cluster.workers)}</td>
        <td>{formatCount(cluster.slots)}</td>
        <td>{formatCount(cluster.demand)}</td>
      </tr>
      <tr>
        <td colSpan={4}>
          <div className="jp-Mesh-actions">
            <span className="jp-Mesh-caption">
              {[cluster.phase, cluster.name, cluster.id].filter(Boolean).join(' · ')}
            </span>
            {cluster.accessible ? (
              <ActionButton
                text="Stop"
                label={`Stop the cluster ${cluster.name || cluster.id} of ${cluster.user}`}
                confirmation="Stop and lose its results?"
                request={{ action: 'stop-cluster', cluster: cluster.id }}
                backend={props.backend}
              />
            ) : null}
          </div>
          {cluster.message ? <div>{cluster.message}</div> : null}
          {cluster.failed_nodes.length ? (
            <details>
              <summary>{failed}</summary>
              <PropertyList items={cluster.failed_nodes.map(({ node, reason }) => [node, reason])} />
            </details>
          ) : cluster.failed_node_count ? (
            <div>{failed}</div>
          ) : null}
        </td>
      </tr>
    </tbody>
  );
}

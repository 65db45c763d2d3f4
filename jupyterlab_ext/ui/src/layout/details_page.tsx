import * as React from 'react';

import type { PageProps, Route } from '../components/navigation';
import { JobPage } from '../views/jobs/details';
import { NodePage } from '../views/nodes/details';
import { TaskPage } from '../views/tasks/details';

/** The node, task or batch job page for a route. */
export function DetailsPage(props: PageProps & { route: Route }): React.ReactElement {
  const { route } = props;
  const { kind, name, cluster } = route;
  if (kind === 'job') {
    return <JobPage key={name} {...props} id={name} />;
  }
  return kind === 'node' ? (
    <NodePage key={name} {...props} name={name} />
  ) : (
    <TaskPage key={`${cluster} ${name}`} {...props} name={name} cluster={cluster} />
  );
}

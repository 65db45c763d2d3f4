"use strict";(self.rspackChunkcomputemesh_lab=self.rspackChunkcomputemesh_lab||[]).push([["style_index_css"],{"./node_modules/css-loader/dist/cjs.js!./style/batch.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* Batch jobs and credits. */

.jp-Mesh-jobName {
  color: var(--jp-ui-font-color0);
  display: block;
  font-weight: 600;
  margin-left: 12px;
  overflow: hidden;
  text-overflow: ellipsis;
}

.jp-Mesh .jp-Mesh-jobMessage {
  overflow-wrap: anywhere;
  padding: 0 12px 0 20px;
}

.jp-Mesh-jobProgress {
  padding: 12px 12px 8px;
}

.jp-Mesh-pager select {
  margin-right: auto;
}

.jp-Mesh-pager [aria-disabled='true'] {
  cursor: default;
  opacity: 0.5;
}

.jp-Mesh-batchTask .jp-Mesh-name > span {
  color: var(--mesh-muted);
  display: inline-block;
  width: 12px;
}

.jp-Mesh-batchTask > .jp-Mesh-caption {
  overflow: hidden;
  padding-left: 12px;
  text-overflow: ellipsis;
  white-space: nowrap;
}

.jp-Mesh-batchTask .jp-Mesh-output {
  margin-right: 0;
  overflow-wrap: anywhere;
  white-space: pre-wrap;
}

.jp-Mesh-credits > * {
  box-sizing: border-box;
  max-width: 720px;
}

.jp-Mesh-credits code {
  display: inline-block;
}

.jp-Mesh-credits .jp-Mesh-metrics {
  display: flex;
  flex-wrap: wrap;
  padding: 12px 12px 4px;
}

.jp-Mesh-accounts {
  border-collapse: collapse;
  font-variant-numeric: tabular-nums;
  margin-top: 8px;
  width: 100%;
}

.jp-Mesh-accounts :is(th, td) {
  border-bottom: 1px solid var(--jp-border-color3);
  font-weight: 400;
  padding: 5px 12px 5px 0;
  text-align: right;
}

.jp-Mesh-accounts thead th {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
  font-weight: 600;
  text-transform: capitalize;
}

.jp-Mesh-accounts th:first-child {
  padding-left: 12px;
  text-align: left;
}

@container (max-width: 400px) {
  .jp-Mesh-accounts {
    font-size: var(--jp-ui-font-size0);
  }

  .jp-Mesh-accounts :is(th, td):not(:last-child) {
    padding-right: 6px;
  }
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/clusters.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* The clusters table. Each cluster is a row group: its counts, and then its state. */

.jp-Mesh-view.jp-Mesh-compactView {
  flex-grow: 0.5;
}

.jp-Mesh-clusterTable {
  border-collapse: collapse;
  font-variant-numeric: tabular-nums;
  table-layout: fixed;
  width: 100%;
}

.jp-Mesh-clusterTable :is(th, td) {
  overflow-wrap: anywhere;
  padding: 5px 12px 0 0;
  text-align: right;
}

.jp-Mesh-clusterTable thead th {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
  font-weight: 400;
  padding-bottom: 5px;
  white-space: nowrap;
  width: 52px;
}

.jp-Mesh-clusterTable tr > :first-child {
  padding-left: 12px;
  text-align: left;
  width: auto;
}

.jp-Mesh-clusterTable tbody {
  border-top: 1px solid var(--jp-border-color3);
}

.jp-Mesh-clusterTable [colspan] {
  padding-block: 2px 6px;
}

.jp-Mesh-clusterTable .jp-Mesh-actions {
  align-items: center;
  justify-content: space-between;
}

.jp-Mesh-clusterTable summary {
  cursor: pointer;
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/details.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* The process table, and the task and node detail pages. */

.jp-Mesh-processTable {
  --metrics-width: 184px; /* the last three columns */

  border-collapse: collapse;
  font-variant-numeric: tabular-nums;
  table-layout: fixed;
  width: 100%;
}

.jp-Mesh-processTable :is(th, td) {
  font-weight: 400;
  padding: 5px 0 5px 6px;
  text-align: right;
  vertical-align: top;
  white-space: nowrap;
  width: 46px;
}

.jp-Mesh-processTable tbody :is(th, td) {
  border-bottom: 1px solid var(--jp-border-color3);
}

.jp-Mesh-processTable th:first-child {
  padding-left: 12px;
  text-align: left;
  width: auto;
}

.jp-Mesh-processTable :is(th, td):nth-child(3) {
  width: 54px;
}

.jp-Mesh-processTable :is(th, td):last-child {
  padding-right: 12px;
  width: 54px;
}

/* The caption extends below the single-line metric cells. */
.jp-Mesh-processTable .jp-Mesh-caption {
  display: block;
  margin-right: calc(12px - var(--metrics-width));
  overflow-wrap: anywhere;
  white-space: normal;
}

.jp-Mesh-processTable .jp-Mesh-subtitle {
  font-size: inherit;
  margin: 0;
}

/* In a narrow sidebar, the metrics move below the name. */
@container (max-width: 300px) {
  .jp-Mesh-processTable tbody th {
    padding-bottom: calc(5px + 1.4em);
  }

  .jp-Mesh-processTable :is(.jp-Mesh-name, .jp-Mesh-subtitle) {
    margin-right: calc(12px - var(--metrics-width));
    max-width: none;
  }

  .jp-Mesh-processTable tbody td {
    vertical-align: bottom;
  }
}

/* Detail pages */

.jp-Mesh .jp-Mesh-message + .jp-Mesh-properties {
  padding-top: 8px;
}

.jp-Mesh-migrate {
  display: inline-flex;
  gap: 4px;
}

.jp-Mesh :is(select, .jp-Mesh-collapsible input) {
  background: var(--jp-input-background);
  border: 1px solid var(--jp-border-color1);
  border-radius: 3px;
  box-sizing: border-box;
  color: var(--jp-ui-font-color0);
  font: inherit;
  font-size: var(--jp-ui-font-size0);
  max-width: 100%;
  padding: 2px 6px;
}

.jp-Mesh-collapsible {
  padding: 8px 12px 0;
}

.jp-Mesh-collapsible summary {
  cursor: pointer;
}

.jp-Mesh-collapsible :is(.jp-Mesh-properties, .jp-Mesh-bars) {
  padding: 4px 0 0;
}

.jp-Mesh-collapsible label {
  align-items: center;
  display: grid;
  gap: 8px;
  grid-template-columns: 92px 1fr;
  padding: 4px 0;
}

.jp-Mesh-collapsible > input {
  margin-top: 6px;
  width: 100%;
}

.jp-Mesh-output {
  background: var(--jp-layout-color2);
  border-radius: 3px;
  color: var(--jp-ui-font-color1);
  font-family: var(--jp-code-font-family);
  font-size: var(--jp-ui-font-size0);
  margin: 2px 12px 0;
  max-height: 260px;
  overflow: auto;
  padding: 8px;
}

.jp-Mesh .jp-Mesh-line > .jp-Mesh-name:first-child {
  overflow: hidden;
  text-overflow: ellipsis;
  white-space: nowrap;
}

.jp-Mesh-bars .jp-Mesh-sparkline {
  border-bottom: 1px solid var(--mesh-line);
  height: 20px;
  width: 100%;
}

@container (min-width: 420px) {
  .jp-Mesh-history {
    align-items: end;
    display: grid;
    grid-template-columns: 1fr 1fr;
  }
}

@container (max-width: 400px) {
  .jp-Mesh-tabs button {
    font-size: var(--jp-ui-font-size0);
    padding-inline: 2px;
  }
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/index.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=o.n(i),p=o("./node_modules/css-loader/dist/cjs.js!./style/table.css"),n=o("./node_modules/css-loader/dist/cjs.js!./style/views.css"),l=o("./node_modules/css-loader/dist/cjs.js!./style/map.css"),d=o("./node_modules/css-loader/dist/cjs.js!./style/details.css"),h=o("./node_modules/css-loader/dist/cjs.js!./style/jobs.css"),c=o("./node_modules/css-loader/dist/cjs.js!./style/batch.css"),j=o("./node_modules/css-loader/dist/cjs.js!./style/clusters.css"),u=o("./node_modules/css-loader/dist/cjs.js!./style/libraries.css"),m=o("./node_modules/css-loader/dist/cjs.js!./style/models.css"),x=o("./node_modules/css-loader/dist/cjs.js!./style/lab.css"),b=a()(r());b.i(p.A),b.i(n.A),b.i(l.A),b.i(d.A),b.i(h.A),b.i(c.A),b.i(j.A),b.i(u.A),b.i(m.A),b.i(x.A),b.push([e.id,`/* The dashboard. All colors come from the theme, to support light, dark and high-contrast themes. */

.jp-Mesh {
  --mesh-ready: var(--jp-success-color1);
  --mesh-busy: var(--jp-brand-color1);
  --mesh-warn: var(--jp-warn-color1);
  --mesh-muted: var(--jp-ui-font-color2);
  --mesh-line: var(--jp-border-color2);

  background: var(--jp-layout-color1);
  color: var(--jp-ui-font-color1);
  container-type: inline-size;
  display: flex;
  flex-direction: column;
  font-family: var(--jp-ui-font-family);
  font-size: var(--jp-ui-font-size1);
  line-height: 1.4;
  min-width: 220px;
}

.jp-Mesh p,
.jp-Mesh dl,
.jp-Mesh dd {
  margin: 0;
}

.jp-Mesh code {
  background: var(--jp-layout-color2);
  border-radius: 3px;
  font-family: var(--jp-code-font-family);
  font-size: var(--jp-code-font-size);
  padding: 1px 4px;
  user-select: all;
}

.jp-Mesh-srOnly {
  clip-path: inset(50%);
  height: 1px;
  overflow: hidden;
  position: absolute;
  white-space: nowrap;
  width: 1px;
}

/* Title */

.jp-Mesh-title {
  align-items: center;
  display: flex;
  gap: 8px;
  padding: 10px 12px 8px;
}

.jp-Mesh-title h2 {
  font-size: var(--jp-ui-font-size1);
  font-weight: 600;
  letter-spacing: 0.4px;
  margin: 0;
}

.jp-Mesh-size,
.jp-Mesh-note {
  color: var(--mesh-muted);
}

.jp-Mesh-title .jp-Mesh-button {
  line-height: 1;
  padding: 3px 5px;
}

.jp-Mesh-live {
  align-items: center;
  border: 1px solid var(--mesh-line);
  border-radius: 9px;
  color: var(--mesh-muted);
  display: inline-flex;
  font-size: var(--jp-ui-font-size0);
  gap: 5px;
  margin-left: auto;
  padding: 0 8px;
}

.jp-Mesh-live::before {
  background: var(--mesh-ready);
  border-radius: 50%;
  content: '';
  height: 6px;
  width: 6px;
}

.jp-Mesh-live.jp-Mesh-disconnected::before {
  background: none;
  box-shadow: inset 0 0 0 1.5px var(--mesh-warn);
}

/* Header */

.jp-Mesh-body {
  display: flex;
  flex: 1 1 0;
  flex-direction: column;
  min-height: 0;
}

.jp-Mesh-stale .jp-Mesh-header,
.jp-Mesh-stale .jp-Mesh-table {
  filter: grayscale(1);
  opacity: 0.72;
}

.jp-Mesh-header {
  border-bottom: 1px solid var(--mesh-line);
  display: flex;
  flex-direction: column;
  gap: 10px;
  padding: 2px 12px 12px;
}

.jp-Mesh-stackedBar {
  background: var(--jp-layout-color3);
  border-radius: 4px;
  height: 8px;
  overflow: hidden;
  position: relative;
}

.jp-Mesh-stackedBar > span {
  inset: 0;
  position: absolute;
  transform-origin: left;
  transition: transform 300ms ease;
}

.jp-Mesh-fill-ready {
  background: var(--mesh-ready);
}

.jp-Mesh-fill-busy {
  background: var(--mesh-busy);
}

.jp-Mesh-fill-offline {
  background: var(--jp-layout-color4);
}

.jp-Mesh-signin {
  display: flex;
  flex-wrap: wrap;
  gap: 6px;
  padding: 2px 12px 12px;
}

.jp-Mesh-signin input {
  background: var(--jp-input-background);
  border: 1px solid var(--jp-border-color1);
  border-radius: 3px;
  color: var(--jp-ui-font-color0);
  flex: 1 1 160px;
  font: inherit;
  height: 28px;
  max-width: 420px;
  padding: 0 8px;
}

.jp-Mesh-legend {
  align-items: center;
  display: flex;
  flex-wrap: wrap;
  font-size: var(--jp-ui-font-size0);
  font-variant-numeric: tabular-nums;
  gap: 2px 10px;
  margin-top: 6px;
}

.jp-Mesh-legend span {
  align-items: center;
  display: inline-flex;
  gap: 3px;
}

.jp-Mesh-drivers summary {
  color: var(--mesh-muted);
  cursor: pointer;
}

.jp-Mesh-drivers ul {
  list-style: none;
  margin: 4px 0 0;
  padding: 0;
}

.jp-Mesh-drivers li {
  column-gap: 6px;
  display: flex;
  flex-wrap: wrap;
  overflow-wrap: anywhere;
  padding: 1px 0 1px 16px;
}

.jp-Mesh-drivers .jp-Mesh-icon {
  margin: 0 4px 0 -16px;
  vertical-align: -1px;
}

.jp-Mesh-driverLinks a {
  color: inherit;
  display: block;
  text-decoration: underline;
  width: fit-content;
}

.jp-Mesh-zero {
  color: var(--mesh-muted);
}

.jp-Mesh-metrics {
  display: grid;
  gap: 6px;
  grid-template-columns: repeat(4, auto);
  justify-content: space-between;
}

@container (max-width: 210px) {
  .jp-Mesh-metrics {
    grid-template-columns: repeat(2, auto);
  }
}

.jp-Mesh-metric {
  display: flex;
  flex-direction: column-reverse;
  justify-content: flex-end;
  min-width: 0;
}

.jp-Mesh-metric dt {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
}

.jp-Mesh-metric dd {
  font-size: var(--jp-ui-font-size2);
  font-variant-numeric: tabular-nums;
  font-weight: 500;
  line-height: 1.25;
  white-space: nowrap;
}

/* Icons */

.jp-Mesh-icon {
  fill: none;
  flex: none;
  height: 12px;
  stroke: currentcolor;
  stroke-linecap: round;
  stroke-linejoin: round;
  stroke-width: 1.9;
  width: 12px;
}

.jp-Mesh-filled {
  fill: currentcolor;
}

.jp-Mesh-tone-ready {
  color: var(--mesh-ready);
}

.jp-Mesh-tone-busy {
  color: var(--mesh-busy);
}

.jp-Mesh-tone-warn {
  color: var(--mesh-warn);
}

.jp-Mesh-tone-muted {
  color: var(--mesh-muted);
}

/* Empty states and notices */

.jp-Mesh-connecting,
.jp-Mesh-empty {
  color: var(--mesh-muted);
  padding: 14px 12px;
}

.jp-Mesh-empty > p + p {
  margin-top: 8px;
}

.jp-Mesh-notice {
  background: var(--jp-layout-color2);
  border-left: 3px solid var(--jp-border-color1);
  margin: 2px 12px 10px;
  overflow-wrap: anywhere;
  padding: 8px 10px;
}

.jp-Mesh-notice.jp-Mesh-warning {
  border-left-color: var(--mesh-warn);
}

.jp-Mesh-notice strong {
  align-items: center;
  display: flex;
  font-weight: 600;
  gap: 5px;
}

.jp-Mesh-notice p {
  margin-top: 4px;
}

.jp-Mesh-staleNote {
  color: var(--mesh-muted);
}

@media (prefers-reduced-motion: reduce) {
  .jp-Mesh * {
    transition: none !important;
  }
}
`,""]),o.d(s,{},{A:b})},"./node_modules/css-loader/dist/cjs.js!./style/jobs.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* Jobs and their stage graphs. */

.jp-Mesh-jobs {
  container-type: inline-size;
}

.jp-Mesh-jobTable {
  border-collapse: collapse;
  font-variant-numeric: tabular-nums;
  table-layout: fixed;
  width: 100%;
}

.jp-Mesh-jobTable tbody {
  border-bottom: 1px solid var(--mesh-line);
}

.jp-Mesh-jobTable thead th,
.jp-Mesh-job > * {
  font-weight: 400;
  padding: 6px 0 6px 12px;
  text-align: left;
  white-space: nowrap;
}

.jp-Mesh-jobTable thead th {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
  font-weight: 600;
  padding-block: 4px;
}

.jp-Mesh-jobTable thead th:nth-child(2) {
  width: 190px;
}

.jp-Mesh-jobTable thead th:nth-child(3) {
  width: 12%;
}

.jp-Mesh-jobTable thead th:nth-child(4) {
  width: 84px;
}

.jp-Mesh-jobTable thead th:last-child,
.jp-Mesh-job > :last-child {
  padding-right: 12px;
  text-align: right;
  width: 76px;
}

.jp-Mesh-job:hover {
  background: var(--jp-layout-color2);
}

.jp-Mesh-job .jp-Mesh-name > span {
  color: var(--mesh-muted);
  display: inline-block;
  width: 12px;
}

.jp-Mesh-job .jp-Mesh-subtitle {
  margin: 0 0 0 12px;
}

.jp-Mesh-jobFailed .jp-Mesh-icon {
  color: var(--jp-error-color1);
}

.jp-Mesh-stages > td {
  padding: 0 0 6px 4px;
}

.jp-Mesh-stages .jp-Mesh-list > li {
  border: 0;
  gap: 2px;
  padding-block: 3px;
  position: relative;
}

.jp-Mesh-stages li > .jp-Mesh-caption {
  overflow: hidden;
  text-overflow: ellipsis;
  white-space: nowrap;
}

/* The other jobs stay in view below a job with many stages. */
.jp-Mesh-stages .jp-Mesh-list {
  max-height: 55vh;
  overflow: hidden auto;
}

.jp-Mesh-stages .jp-Mesh-name {
  font-weight: 400;
}

/* With enough room, a stage takes one line. */
@container (min-width: 640px) {
  .jp-Mesh-stages .jp-Mesh-list > li {
    align-items: baseline;
    column-gap: 12px;
    display: grid;
    grid-template-columns: minmax(0, 5fr) minmax(0, 1.5fr) minmax(0, 7fr);
  }

  .jp-Mesh-stageTasks {
    grid-column: 1 / -1;
  }
}

/* Otherwise, the cells of a job wrap. */
@container (max-width: 639px) {
  .jp-Mesh-jobTable,
  .jp-Mesh-jobTable tbody,
  .jp-Mesh-stages,
  .jp-Mesh-stages > td {
    display: block;
  }

  .jp-Mesh-jobTable thead,
  .jp-Mesh-job > :nth-child(4) {
    display: none;
  }

  .jp-Mesh-job {
    display: grid;
    gap: 3px 8px;
    grid-template-areas: 'name name' 'status duration' 'bar bar';
    grid-template-columns: minmax(0, 1fr) auto;
    padding: 7px 12px;
  }

  .jp-Mesh-jobTable .jp-Mesh-job > * {
    padding: 0;
    width: auto;
  }

  .jp-Mesh-job > th {
    grid-area: name;
  }

  .jp-Mesh-job > :nth-child(3) {
    grid-area: bar;
  }
}

.jp-Mesh-graph {
  fill: none;
  height: calc(100% + 1px);
  left: 0;
  overflow: visible;
  pointer-events: none;
  position: absolute;
  stroke: var(--jp-border-color1);
  stroke-width: 1.5;
  top: 0;
}

.jp-Mesh-graph circle {
  stroke: var(--jp-layout-color1);
}

.jp-Mesh-dot-ready {
  fill: var(--mesh-ready);
}

.jp-Mesh-dot-busy {
  fill: var(--mesh-busy);
}

.jp-Mesh-dot-failed {
  fill: var(--jp-error-color1);
}

.jp-Mesh-dot-waiting {
  fill: var(--jp-layout-color4);
}

.jp-Mesh-stageTasks ul {
  list-style: none;
  margin: 0;
  padding: 4px 0 0 12px;
}

.jp-Mesh-stageTasks .jp-Mesh-line {
  font-size: var(--jp-ui-font-size0);
  padding: 1px 0;
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/lab.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* Elements outside the panel: Dask plots, the status bar item and links in notebook output. */

.jp-Mesh-frame {
  /* Dask plots assume a white background in every theme. */
  background: white;
  border: 0;
  flex: 1 1 0;
  min-height: 0;
  width: 100%;
}

/* An iframe would capture the pointer while a tab is dragged over it. */
body.lm-mod-override-cursor .jp-Mesh-frame {
  pointer-events: none;
}

.jp-Mesh-statusItem,
.jp-Mesh-jump[hidden] {
  background: none;
  border: 0;
  color: inherit;
  cursor: pointer;
  display: inline-block;
  font: inherit;
  padding: 0 4px;
}

.jp-Mesh-statusItem {
  font-size: var(--jp-ui-font-size1);
  line-height: 24px;
}

/* The stage that a notebook link navigated to. */
.jp-Mesh-list > li:focus {
  outline: 2px solid var(--jp-brand-color1);
  outline-offset: -2px;
}

.jp-Mesh-jump[hidden] {
  color: var(--jp-brand-color1);
  font-size: var(--jp-ui-font-size0);
  text-decoration: underline;
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/libraries.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* The Libraries view. Its tables extend the clusters table. */

.jp-Mesh-libraries > * {
  max-width: 760px;
}

.jp-Mesh-libraries .jp-Mesh-clusterTable {
  table-layout: auto;
}

.jp-Mesh-libraries tr:first-child > * {
  padding-bottom: 4px;
}

.jp-Mesh-libraries tr:first-child > td {
  white-space: nowrap;
}

.jp-Mesh .jp-Mesh-libraries .jp-Mesh-notice {
  box-sizing: border-box;
  margin: 0 12px 4px;
  max-width: 736px;
}

.jp-Mesh .jp-Mesh-libraries td .jp-Mesh-notice {
  margin: 0;
}

.jp-Mesh-libraries .jp-Mesh-actions {
  align-items: center;
  justify-content: space-between;
  margin-bottom: 4px;
  overflow-wrap: anywhere;
}

.jp-Mesh-libraries summary {
  cursor: pointer;
  padding: 3px 12px;
}

.jp-Mesh-install {
  align-items: end;
  box-sizing: border-box;
  display: flex;
  flex-wrap: wrap;
  gap: 6px;
  padding: 10px 12px 0;
}

.jp-Mesh-install label {
  color: var(--mesh-muted);
  display: flex;
  flex: 1 1 70px;
  flex-direction: column;
  min-width: 0;
}

.jp-Mesh-install label:first-child {
  flex: 3 1 200px;
}

.jp-Mesh-install input {
  background: var(--jp-input-background);
  border: 1px solid var(--jp-border-color1);
  border-radius: 3px;
  color: var(--jp-ui-font-color0);
  font: inherit;
  min-width: 0;
  padding: 2px 6px;
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/map.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* The node map. */

.jp-Mesh-map {
  padding: 0 12px 12px;
  scrollbar-gutter: stable;
}

/* Border plus padding must equal INDENT in views/nodes/map.tsx. */
.jp-Mesh-site .jp-Mesh-site {
  border-left: 1px solid var(--mesh-line);
  padding-left: 8px;
}

.jp-Mesh-site h3 {
  font-size: var(--jp-ui-font-size1);
  font-weight: 600;
  margin: 10px 0 4px;
  overflow-wrap: anywhere;
}

.jp-Mesh-site h3 span {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
  font-weight: 400;
}

.jp-Mesh-cells {
  display: grid;
  gap: 4px; /* LABELED.gap in views/nodes/map.tsx */
}

.jp-Mesh-cell {
  align-items: center;
  background: var(--jp-layout-color2);
  border: 0;
  border-radius: 3px;
  cursor: pointer;
  display: flex;
  font: inherit;
  gap: 4px;
  height: 28px;
  min-width: 0;
  overflow: hidden;
  padding: 0 7px;
  position: relative;
}

.jp-Mesh-cell > .jp-Mesh-icon,
.jp-Mesh-cellLabel {
  position: relative;
}

.jp-Mesh-cellLabel {
  color: var(--jp-ui-font-color0);
  font-size: var(--jp-ui-font-size0);
  overflow: hidden;
  text-overflow: ellipsis;
  white-space: nowrap;
}

.jp-Mesh-cell > .jp-Mesh-gpu {
  height: 10px;
  position: absolute;
  right: 2px;
  top: 2px;
  width: 10px;
}

.jp-Mesh-cellLoad {
  background: currentcolor;
  inset: 0;
  opacity: 0.25;
  position: absolute;
  transform-origin: left;
}

.jp-Mesh-cell:hover,
.jp-Mesh-cellOverlay:hover {
  box-shadow: inset 0 0 0 1px var(--jp-ui-font-color1);
}

/* Large meshes: one canvas per site, with buttons over the hovered and active cells. */

.jp-Mesh-canvasCells {
  cursor: pointer;
  position: relative;
}

.jp-Mesh-canvasCells canvas {
  display: block;
}

.jp-Mesh-cellOverlay {
  background: none;
  border: 0;
  border-radius: 2px;
  cursor: pointer;
  padding: 0;
  position: absolute;
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/models.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* The Models view. */

.jp-Mesh-models > * {
  box-sizing: border-box;
  max-width: 760px;
}

.jp-Mesh-models code {
  display: inline-block;
}

.jp-Mesh-models .jp-Mesh-list > li {
  border-bottom-color: var(--mesh-line);
  padding-block: 10px;
}

.jp-Mesh-models .jp-Mesh-metrics {
  grid-template-columns: repeat(auto-fit, minmax(68px, 1fr));
  padding: 4px 0;
}

.jp-Mesh-models .jp-Mesh-notice {
  padding: 6px 8px;
}

.jp-Mesh-models .jp-Mesh-name {
  display: flex;
  font-weight: 400;
  padding: 3px 0;
  white-space: normal;
}

.jp-Mesh-models .jp-Mesh-name > span {
  color: var(--mesh-muted);
  flex: 0 0 12px;
}

.jp-Mesh-fill-installing {
  background: var(--mesh-warn);
}

.jp-Mesh-modelNodes .jp-Mesh-filter {
  padding: 2px 0 6px;
}

.jp-Mesh-modelNodes .jp-Mesh-button {
  margin-top: 6px;
}

.jp-Mesh-modelTable {
  border-collapse: collapse;
  font-variant-numeric: tabular-nums;
  table-layout: fixed;
  width: 100%;
}

.jp-Mesh-modelTable :is(th, td) {
  font-weight: 400;
  overflow-wrap: anywhere;
  padding: 3px 6px 3px 0;
  text-align: left;
  vertical-align: top;
}

.jp-Mesh-modelTable [colspan] {
  padding-top: 0;
}

.jp-Mesh-modelTable tbody {
  border-top: 1px solid var(--jp-border-color3);
}

.jp-Mesh-modelTable thead th {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
}

.jp-Mesh-modelTable thead th:first-child {
  width: 32%;
}

.jp-Mesh-modelTable tr > :last-child:not([colspan]) {
  padding-right: 0;
  text-align: right;
  width: 54px;
}

.jp-Mesh-models summary {
  color: var(--mesh-muted);
  cursor: pointer;
  padding-block: 3px;
}

.jp-Mesh-plan {
  border-left: 3px solid var(--mesh-line);
  margin-top: 6px;
  padding-left: 8px;
}

.jp-Mesh-plan .jp-Mesh-modelTable {
  table-layout: auto;
}

.jp-Mesh-plan :is(td, thead th) {
  overflow-wrap: normal;
}

.jp-Mesh-plan :is(.jp-Mesh-note, td:nth-child(even)) {
  white-space: nowrap;
}

@container (max-width: 300px) {
  .jp-Mesh-plan .jp-Mesh-modelTable {
    font-size: var(--jp-ui-font-size0);
  }
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/table.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* The node filter and table. */

/* Filter */

.jp-Mesh-filter {
  padding: 10px 12px 8px;
}

.jp-Mesh-filter input {
  background: var(--jp-input-background);
  border: 1px solid var(--jp-border-color1);
  border-radius: 3px;
  box-sizing: border-box;
  color: var(--jp-ui-font-color0);
  font: inherit;
  height: 28px;
  padding: 0 8px;
  width: 100%;
}

.jp-Mesh-filter input::placeholder {
  color: var(--mesh-muted);
  opacity: 1;
}

.jp-Mesh-matchCount {
  color: var(--mesh-muted);
  display: block;
  font-size: var(--jp-ui-font-size0);
  margin-top: 4px;
}

.jp-Mesh :is(input, button, .jp-Mesh-scroll):focus-visible {
  outline: 2px solid var(--jp-brand-color1);
  outline-offset: -1px;
}

/* Table */

.jp-Mesh-scroll {
  flex: 1 1 0;
  min-height: 0;
  overflow: hidden auto;
}

.jp-Mesh-table {
  border-collapse: collapse;
  table-layout: fixed;
  width: 100%;
}

.jp-Mesh thead th {
  background: var(--jp-layout-color1);
  box-shadow: inset 0 -1px var(--mesh-line);
  position: sticky;
  top: 0;
  z-index: 1;
}

.jp-Mesh thead button {
  background: none;
  border: 0;
  color: var(--mesh-muted);
  cursor: pointer;
  font: inherit;
  font-size: var(--jp-ui-font-size0);
  font-weight: 600;
  padding: 0;
}

.jp-Mesh thead button:hover {
  color: var(--jp-ui-font-color0);
}

.jp-Mesh-table thead th {
  padding: 4px 0;
  text-align: left;
}

.jp-Mesh-table thead th:first-child {
  padding-left: 12px;
}

.jp-Mesh-table thead .jp-Mesh-col-load {
  width: 76px;
}

.jp-Mesh-table thead .jp-Mesh-col-memory {
  width: 62px;
}

.jp-Mesh-table thead .jp-Mesh-col-memory,
.jp-Mesh-memory {
  font-variant-numeric: tabular-nums;
  text-align: right;
  white-space: nowrap;
}

.jp-Mesh-memory .jp-Mesh-caption {
  display: block;
}

.jp-Mesh-table thead .jp-Mesh-col-tasks {
  width: 46px;
}

.jp-Mesh-table thead .jp-Mesh-col-tasks,
.jp-Mesh-tasks {
  padding-right: 12px;
  text-align: right;
}

.jp-Mesh-row > * {
  border-bottom: 1px solid var(--jp-border-color3);
  box-sizing: border-box;
  font-weight: 400;
  height: 62px; /* ROW_HEIGHT in views/nodes/list.tsx */
  line-height: 17px;
  padding: 4px 0 0;
  vertical-align: top;
}

.jp-Mesh-row:hover {
  background: var(--jp-layout-color2);
}

.jp-Mesh-row > th {
  padding-left: 12px;
  padding-right: 8px;
  text-align: left;
}

.jp-Mesh-name,
.jp-Mesh-subtitle {
  display: block;
  overflow: hidden;
  text-overflow: ellipsis;
  white-space: nowrap;
}

.jp-Mesh-name {
  background: none;
  border: 0;
  color: var(--jp-ui-font-color0);
  cursor: pointer;
  font: inherit;
  font-weight: 600;
  max-width: 100%;
  padding: 0;
  text-align: left;
}

.jp-Mesh-name:hover {
  text-decoration: underline;
}

.jp-Mesh-state {
  align-items: center;
  display: flex;
  gap: 4px;
  white-space: nowrap;
}

/* A narrow sidebar has smaller text and no load bars. */
@container (max-width: 300px) {
  .jp-Mesh-row .jp-Mesh-state {
    font-size: var(--jp-ui-font-size0);
  }

  .jp-Mesh-row > td {
    font-size: var(--jp-ui-font-size0);
  }

  .jp-Mesh-memory .jp-Mesh-caption {
    font-size: inherit;
  }

  .jp-Mesh-table thead .jp-Mesh-col-load {
    width: 40px;
  }

  .jp-Mesh-table thead .jp-Mesh-col-memory {
    width: 52px;
  }

  .jp-Mesh-table thead .jp-Mesh-col-tasks {
    width: 42px;
  }

  .jp-Mesh-row .jp-Mesh-bar {
    width: 0;
  }

  .jp-Mesh-row .jp-Mesh-subtitle {
    margin-right: -136px;
  }
}

/* The third line extends below the other columns, which have at most two lines. */
.jp-Mesh-subtitle {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
  margin-right: -180px;
}

.jp-Mesh-table .jp-Mesh-spacer {
  border: 0;
  padding: 0;
}

.jp-Mesh-offline .jp-Mesh-name {
  color: var(--mesh-muted);
}

.jp-Mesh-row > .jp-Mesh-tasks {
  font-variant-numeric: tabular-nums;
  padding-right: 12px;
}

.jp-Mesh-load {
  align-items: center;
  display: flex;
  font-variant-numeric: tabular-nums;
  gap: 4px;
  white-space: nowrap;
}

.jp-Mesh-bar {
  background: var(--jp-layout-color3);
  border-radius: 3px;
  flex: none;
  height: 6px;
  overflow: hidden;
  width: 28px;
}

.jp-Mesh-bar > span {
  background: var(--mesh-busy);
  display: block;
  height: 100%;
  transform-origin: left;
  transition: transform 250ms ease;
}

.jp-Mesh-GPU > span {
  background: var(--jp-accent-color1);
}

.jp-Mesh-bar.jp-Mesh-full > span {
  background: var(--mesh-warn);
}

.jp-Mesh-unknown {
  color: var(--mesh-muted);
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/cjs.js!./style/views.css"(e,s,o){var t=o("./node_modules/css-loader/dist/runtime/noSourceMaps.js"),r=o.n(t),i=o("./node_modules/css-loader/dist/runtime/api.js"),a=(o.n(i))()(r());a.push([e.id,`/* Layouts and shared components. */

.jp-Mesh-view {
  display: flex;
  flex: 1 1 0;
  flex-direction: column;
  min-height: 0;
}

/* Tabs and buttons */

.jp-Mesh-tabs {
  border-bottom: 1px solid var(--mesh-line);
  display: flex;
  flex-wrap: wrap;
  padding: 0 4px;
}

.jp-Mesh-tabs button {
  background: none;
  border: 0;
  border-bottom: 2px solid transparent;
  color: var(--mesh-muted);
  cursor: pointer;
  flex: 1 1 auto;
  font: inherit;
  padding: 6px 4px 5px;
}

.jp-Mesh-tabs button:hover {
  color: var(--jp-ui-font-color0);
}

.jp-Mesh-tabs [aria-selected='true'] {
  border-bottom-color: var(--jp-brand-color1);
  color: var(--jp-ui-font-color0);
  font-weight: 600;
}

.jp-Mesh-toggle {
  display: flex;
  margin: 10px 12px 0;
}

.jp-Mesh-toggle button,
.jp-Mesh-button {
  background: var(--jp-layout-color1);
  border: 1px solid var(--jp-border-color1);
  color: var(--jp-ui-font-color1);
  cursor: pointer;
  font: inherit;
  font-size: var(--jp-ui-font-size0);
  padding: 2px 10px;
}

.jp-Mesh-toggle button:first-child {
  border-radius: 3px 0 0 3px;
}

.jp-Mesh-toggle button:last-child {
  border-left: 0;
  border-radius: 0 3px 3px 0;
}

.jp-Mesh-toggle [aria-pressed='true'] {
  background: var(--jp-layout-color3);
  color: var(--jp-ui-font-color0);
  font-weight: 600;
}

.jp-Mesh-button {
  border-radius: 3px;
}

.jp-Mesh-button:hover {
  background: var(--jp-layout-color2);
}

.jp-Mesh-button.jp-Mesh-confirming {
  border-color: var(--mesh-warn);
}

.jp-Mesh-actions {
  display: flex;
  flex-wrap: wrap;
  gap: 6px;
}

.jp-Mesh-error {
  flex-basis: 100%;
  overflow-wrap: anywhere;
}

/* Lists */

.jp-Mesh-heading {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
  font-weight: 600;
  margin: 0;
  padding: 10px 12px 2px;
}

.jp-Mesh-list {
  list-style: none;
  margin: 0;
  padding: 0;
}

.jp-Mesh-list > li {
  border-bottom: 1px solid var(--jp-border-color3);
  display: flex;
  flex-direction: column;
  gap: 3px;
  padding: 7px 12px;
}

.jp-Mesh-line {
  display: flex;
  font-variant-numeric: tabular-nums;
  gap: 8px;
  justify-content: space-between;
}

.jp-Mesh-line strong {
  color: var(--jp-ui-font-color0);
  font-weight: 600;
  overflow: hidden;
  text-overflow: ellipsis;
  white-space: nowrap;
}

.jp-Mesh-line > :last-child {
  color: var(--mesh-muted);
  flex: none;
}

.jp-Mesh-caption {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
}

.jp-Mesh-wrapped {
  overflow-wrap: anywhere;
}

.jp-Mesh-fill-failed {
  background: var(--jp-error-color1);
}

.jp-Mesh-failed::before {
  color: var(--jp-error-color1);
  content: '✕ ';
}

/* Failures */

.jp-Mesh-failure .jp-Mesh-failed {
  flex: none;
  margin-right: auto;
}

.jp-Mesh .jp-Mesh-failure code {
  font-size: var(--jp-ui-font-size0);
  padding: 3px 6px;
}

.jp-Mesh-failure summary {
  cursor: pointer;
}

.jp-Mesh-attempt {
  font-size: var(--jp-ui-font-size0);
  padding: 4px 0 0 12px;
}

/* Detail pages and savings */

.jp-Mesh-back {
  align-items: center;
  border-bottom: 1px solid var(--mesh-line);
  display: flex;
  gap: 8px;
  padding: 6px 12px 6px 4px;
}

.jp-Mesh-back button {
  background: none;
  border: 0;
  color: inherit;
  cursor: pointer;
  font-size: 20px;
  height: 26px;
  line-height: 20px;
  width: 26px;
}

.jp-Mesh-back h3 {
  flex: 1 1 0;
  font-size: var(--jp-ui-font-size1);
  font-weight: 600;
  margin: 0;
  overflow: hidden;
  text-overflow: ellipsis;
  white-space: nowrap;
}

.jp-Mesh .jp-Mesh-message,
.jp-Mesh .jp-Mesh-total {
  overflow-wrap: anywhere;
  padding: 10px 12px 0;
}

.jp-Mesh-total strong {
  display: block;
  font-size: var(--jp-ui-font-size3);
  font-weight: 500;
}

.jp-Mesh-view .jp-Mesh-scroll > .jp-Mesh-actions {
  padding: 10px 12px 0;
}

.jp-Mesh-view .jp-Mesh-scroll > .jp-Mesh-heading + .jp-Mesh-actions {
  padding: 4px 12px 6px;
}

/* The label column fits its longest label, up to almost half the width. */
.jp-Mesh-properties,
.jp-Mesh-bars {
  display: grid;
  gap: 4px 12px;
  grid-template-columns: fit-content(46%) minmax(0, 1fr);
  padding: 2px 12px 0;
}

.jp-Mesh-properties > div,
.jp-Mesh-bars > div {
  display: contents;
}

.jp-Mesh-properties dt,
.jp-Mesh-bars dt {
  color: var(--mesh-muted);
  overflow: hidden;
  text-overflow: ellipsis;
}

.jp-Mesh-properties dd {
  overflow-wrap: anywhere;
}

.jp-Mesh-bars dd {
  align-items: center;
  display: grid;
  font-variant-numeric: tabular-nums;
  gap: 8px;
  grid-template-columns: 1fr 62px;
  text-align: right;
}

.jp-Mesh-bars dd > span {
  background: var(--mesh-busy);
  border-radius: 2px;
  height: 8px;
  transform-origin: left;
}

.jp-Mesh-plot {
  margin: 0;
  padding: 2px 12px 6px;
}

.jp-Mesh-plot figcaption {
  color: var(--mesh-muted);
  font-size: var(--jp-ui-font-size0);
}

.jp-Mesh-plot svg {
  background: var(--jp-layout-color2);
  border-radius: 3px;
  display: block;
  height: 36px;
  width: 100%;
}

.jp-Mesh-areaTotal {
  fill: var(--jp-layout-color4);
}

.jp-Mesh-areaMesh {
  fill: var(--mesh-busy);
}

/* Wide layout */

.jp-Mesh-wide {
  display: flex;
  flex: 1 1 0;
  min-height: 0;
}

.jp-Mesh-wide > * {
  border-left: 1px solid var(--mesh-line);
  min-width: 0;
}

.jp-Mesh-wide > :first-child {
  border-left: 0;
}

.jp-Mesh-wide > .jp-Mesh-main {
  flex-grow: 2.5;
}

.jp-Mesh-wide > :not(.jp-Mesh-main) {
  min-width: 290px;
}

.jp-Mesh-pages {
  border-top: 1px solid var(--mesh-line);
  padding: 8px 12px;
}

.jp-Mesh-wide .jp-Mesh-column {
  color: var(--jp-ui-font-color0);
  font-size: var(--jp-ui-font-size2);
  font-weight: 600;
  margin: 0;
  padding: 12px 12px 0;
}

.jp-Mesh-wide .jp-Mesh-view > .jp-Mesh-view + .jp-Mesh-view {
  border-top: 1px solid var(--mesh-line);
}

@container (min-width: 900px) {
  .jp-Mesh .jp-Mesh-header {
    align-items: center;
    flex-direction: row;
    gap: 48px;
  }

  .jp-Mesh-header > :is(div, dl) {
    flex: 1 1 0;
  }
}
`,""]),o.d(s,{},{A:a})},"./node_modules/css-loader/dist/runtime/api.js"(e){e.exports=function(e){var s=[];return s.toString=function(){return this.map(function(s){var o="",t=void 0!==s[5];return s[4]&&(o+="@supports (".concat(s[4],") {")),s[2]&&(o+="@media ".concat(s[2]," {")),t&&(o+="@layer".concat(s[5].length>0?" ".concat(s[5]):""," {")),o+=e(s),t&&(o+="}"),s[2]&&(o+="}"),s[4]&&(o+="}"),o}).join("")},s.i=function(e,o,t,r,i){"string"==typeof e&&(e=[[null,e,void 0]]);var a={};if(t)for(var p=0;p<this.length;p++){var n=this[p][0];null!=n&&(a[n]=!0)}for(var l=0;l<e.length;l++){var d=[].concat(e[l]);t&&a[d[0]]||(void 0!==i&&(void 0===d[5]||(d[1]="@layer".concat(d[5].length>0?" ".concat(d[5]):""," {").concat(d[1],"}")),d[5]=i),o&&(d[2]&&(d[1]="@media ".concat(d[2]," {").concat(d[1],"}")),d[2]=o),r&&(d[4]?(d[1]="@supports (".concat(d[4],") {").concat(d[1],"}"),d[4]=r):d[4]="".concat(r)),s.push(d))}},s}},"./node_modules/css-loader/dist/runtime/noSourceMaps.js"(e){e.exports=function(e){return e[1]}},"./style/index.css"(e,s,o){o.r(s);var t=o("./node_modules/style-loader/dist/runtime/injectStylesIntoStyleTag.js"),r=o.n(t),i=o("./node_modules/style-loader/dist/runtime/styleDomAPI.js"),a=o.n(i),p=o("./node_modules/style-loader/dist/runtime/insertBySelector.js"),n=o.n(p),l=o("./node_modules/style-loader/dist/runtime/setAttributesWithoutAttributes.js"),d=o.n(l),h=o("./node_modules/style-loader/dist/runtime/insertStyleElement.js"),c=o.n(h),j=o("./node_modules/style-loader/dist/runtime/styleTagTransform.js"),u=o.n(j),m=o("./node_modules/css-loader/dist/cjs.js!./style/index.css"),x={};x.styleTagTransform=u(),x.setAttributes=d(),x.insert=n().bind(null,"head"),x.domAPI=a(),x.insertStyleElement=c(),r()(m.A,x);let b=m.A&&m.A.locals?m.A.locals:void 0;o.d(s,{},{default:b})},"./node_modules/style-loader/dist/runtime/injectStylesIntoStyleTag.js"(e){var s=[];function o(e){for(var o=-1,t=0;t<s.length;t++)if(s[t].identifier===e){o=t;break}return o}function t(e,t){for(var r={},i=[],a=0;a<e.length;a++){var p=e[a],n=t.base?p[0]+t.base:p[0],l=r[n]||0,d="".concat(n," ").concat(l);r[n]=l+1;var h=o(d),c={css:p[1],media:p[2],sourceMap:p[3],supports:p[4],layer:p[5]};if(-1!==h)s[h].references++,s[h].updater(c);else{var j=function(e,s){var o=s.domAPI(s);return o.update(e),function(s){s?(s.css!==e.css||s.media!==e.media||s.sourceMap!==e.sourceMap||s.supports!==e.supports||s.layer!==e.layer)&&o.update(e=s):o.remove()}}(c,t);t.byIndex=a,s.splice(a,0,{identifier:d,updater:j,references:1})}i.push(d)}return i}e.exports=function(e,r){var i=t(e=e||[],r=r||{});return function(e){e=e||[];for(var a=0;a<i.length;a++){var p=o(i[a]);s[p].references--}for(var n=t(e,r),l=0;l<i.length;l++){var d=o(i[l]);0===s[d].references&&(s[d].updater(),s.splice(d,1))}i=n}}},"./node_modules/style-loader/dist/runtime/insertBySelector.js"(e){var s={};e.exports=function(e,o){var t=function(e){if(void 0===s[e]){var o=document.querySelector(e);if(window.HTMLIFrameElement&&o instanceof window.HTMLIFrameElement)try{o=o.contentDocument.head}catch(e){o=null}s[e]=o}return s[e]}(e);if(!t)throw Error("Couldn't find a style target. This probably means that the value for the 'insert' parameter is invalid.");t.appendChild(o)}},"./node_modules/style-loader/dist/runtime/insertStyleElement.js"(e){e.exports=function(e){var s=document.createElement("style");return e.setAttributes(s,e.attributes),e.insert(s,e.options),s}},"./node_modules/style-loader/dist/runtime/setAttributesWithoutAttributes.js"(e,s,o){e.exports=function(e){var s=o.nc;s&&e.setAttribute("nonce",s)}},"./node_modules/style-loader/dist/runtime/styleDomAPI.js"(e){e.exports=function(e){if("u"<typeof document)return{update:function(){},remove:function(){}};var s=e.insertStyleElement(e);return{update:function(o){var t,r,i;t="",o.supports&&(t+="@supports (".concat(o.supports,") {")),o.media&&(t+="@media ".concat(o.media," {")),(r=void 0!==o.layer)&&(t+="@layer".concat(o.layer.length>0?" ".concat(o.layer):""," {")),t+=o.css,r&&(t+="}"),o.media&&(t+="}"),o.supports&&(t+="}"),(i=o.sourceMap)&&"u">typeof btoa&&(t+="\n/*# sourceMappingURL=data:application/json;base64,".concat(btoa(unescape(encodeURIComponent(JSON.stringify(i))))," */")),e.styleTagTransform(t,s,e.options)},remove:function(){var e;null===(e=s).parentNode||e.parentNode.removeChild(e)}}}},"./node_modules/style-loader/dist/runtime/styleTagTransform.js"(e){e.exports=function(e,s){if(s.styleSheet)s.styleSheet.cssText=e;else{for(;s.firstChild;)s.removeChild(s.firstChild);s.appendChild(document.createTextNode(e))}}}}]);
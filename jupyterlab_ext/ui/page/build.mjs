// Bundles the standalone dashboard, including React.
import { fileURLToPath } from 'node:url';

import { rspack } from '@rspack/core';

const resolve = path => fileURLToPath(new URL(path, import.meta.url));

const BROWSERS = ['chrome >= 111', 'firefox >= 113', 'safari >= 16.4'];

const compiler = rspack({
  context: resolve('..'),
  mode: 'production',
  devtool: false,
  entry: { mesh: ['./page/theme.css', './style/index.css', './lib/standalone/index.js'] },
  output: {
    path: resolve('../../page'),
    filename: '[name].[contenthash:16].js',
    cssFilename: '[name].[contenthash:16].css',
    publicPath: ''
  },
  module: { rules: [{ test: /\.css$/, type: 'css' }] },
  // Keep the build reproducible in any directory.
  optimization: {
    moduleIds: 'deterministic',
    chunkIds: 'named',
    minimizer: [
      new rspack.SwcJsMinimizerRspackPlugin(),
      // Older targets would expand `:is` and change its specificity. They lack container queries anyway.
      new rspack.LightningCssMinimizerRspackPlugin({ minimizerOptions: { targets: BROWSERS } })
    ]
  },
  plugins: [
    new rspack.HtmlRspackPlugin({ template: './page/index.html', scriptLoading: 'defer' }),
    new rspack.CopyRspackPlugin({
      patterns: [
        'page/icon.svg',
        'page/mesh.webmanifest',
        'page/service-worker.js',
        { from: 'node_modules/react/LICENSE', to: 'react.LICENSE.txt', toType: 'file' }
      ]
    })
  ]
});

compiler.run((error, stats) => {
  if (error || stats.hasErrors()) {
    console.error(error ?? stats.toString('errors-only'));
    process.exitCode = 1;
  }
  compiler.close(() => undefined);
});

// Numeric module IDs depend on the build directory. Named IDs keep the build reproducible.
module.exports = { optimization: { moduleIds: 'named', chunkIds: 'named' } };

"""The only part of the plugin that patches Dask, uses its private names or writes task state outside a transition."""

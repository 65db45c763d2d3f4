"""Code that runs a call or cell on a node. To start tasks quickly, it must not import IPython at module level."""

"""Sphinx configuration. Build the site with ``make docs``, which needs no network access after installation."""

import sys
from pathlib import Path

import computemesh

sys.path.insert(0, str(Path(__file__).parent / "_ext"))

project = "ComputeMesh"
release = computemesh.__version__
extensions = [
    "IPython.sphinxext.ipython_console_highlighting",
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.napoleon",
    "sphinx_click",
    "sphinx_copybutton",
    "mesh_reference",
]

myst_enable_extensions = ["deflist", "substitution"]
myst_heading_anchors = 3
default_role = "py:obj"
highlight_language = "none"
# Smart quotes would turn the two hyphens of an option into a dash.
smartquotes = False

autodoc_member_order = "bysource"
autodoc_typehints = "none"
autosummary_generate = False
add_module_names = False
napoleon_google_docstring = False
napoleon_use_ivar = True
napoleon_use_rtype = False
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_show_copyright = False
html_copy_source = False
copybutton_exclude = ".linenos, .gp, .go"

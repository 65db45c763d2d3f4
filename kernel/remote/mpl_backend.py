"""Matplotlib backend that renders with Agg and displays figures in the client's notebook."""

from __future__ import annotations

from matplotlib.backend_bases import FigureManagerBase
from matplotlib.backends.backend_agg import FigureCanvasAgg

from computemesh.kernel.remote.sink import current_sink


class FigureManager(FigureManagerBase):
    """Figure manager that implements ``plt.show()``."""

    @classmethod
    def pyplot_show(cls, *, block: bool | None = None) -> None:
        """Send the open figures to the current sink, which forwards a cell's output to the client."""
        sink = current_sink()
        if sink is not None:
            sink.show_figures()


class FigureCanvas(FigureCanvasAgg):
    """Agg canvas that uses `FigureManager`."""

    manager_class = FigureManager

"""Validates the texts of `computemesh.generate` and `computemesh.embed`, and aligns the answers with them."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import TYPE_CHECKING

from computemesh.exceptions import InvalidJobError
from computemesh.utils.formatting import format_names

if TYPE_CHECKING:
    import numpy as np
    import pandas as pd
    from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class Texts:
    """A user's texts, and the form in which they were passed."""

    items: Sequence[str]
    single: bool = False
    series: pd.Series | None = None

    def locate(self, positions: Sequence[int]) -> str:
        """Name items by their positions, or by their labels in a Series."""
        if self.series is None:
            noun, names = "position", [str(position) for position in positions]
        else:
            noun, names = "label", [f"{label!r:.60}" for label in self.series.index[list(positions)].tolist()]
        return f"{noun}{'' if len(names) == 1 else 's'} {format_names(names)}"

    def align_answers(self, answers: Sequence[str | None]) -> str | list[str | None] | pd.Series | None:
        """Return one answer per item, in the form of the input."""
        if self.series is None:
            return answers[0] if self.single else list(answers)
        import pandas as pd

        return pd.Series(answers, index=self.series.index, name=self.series.name, dtype=None if answers else object)

    def align_vectors(self, vectors: Sequence[NDArray[np.float32] | None]) -> NDArray[np.float32] | pd.DataFrame:
        """Return one row per item, in the form of the input. A missing vector becomes a row of NaN."""
        import numpy as np

        width = next((len(vector) for vector in vectors if vector is not None), 0)
        matrix = np.full((len(vectors), width), np.nan, np.float32)
        for row, vector in zip(matrix, vectors, strict=True):
            if vector is not None:
                row[:] = vector
        if self.series is None:
            return matrix[0] if self.single else matrix
        import pandas as pd

        return pd.DataFrame(matrix, index=self.series.index)


def read_texts(value: object, parameter: str) -> Texts:
    """Read a string or an ordered iterable of strings. Raise `InvalidJobError`, which names `parameter`, otherwise."""
    single, pandas = isinstance(value, str), sys.modules.get("pandas")
    # Iterating over a table or a mapping would yield its keys. A Series also has its labels as attributes.
    is_table = hasattr(type(value), "columns") or getattr(value, "ndim", 1) != 1
    if not single and (is_table or not isinstance(value, Iterable) or isinstance(value, Mapping | Set | bytes)):
        raise InvalidJobError(
            f"{parameter} cannot be a {type(value).__name__} of this form. Pass a string, or a list, a "
            "one-dimensional array or a Series of strings."
        )
    items = list(value) if isinstance(value, Iterable) and not single else [value]
    series = value if pandas is not None and isinstance(value, pandas.Series) else None
    if invalid := [position for position, item in enumerate(items) if not _is_text(item)]:
        raise InvalidJobError(
            f"{parameter} has no valid text at {Texts((), single, series).locate(invalid)}. The first such value is "
            f"{items[invalid[0]]!r:.60}. Remove or replace these items. Nothing was submitted."
        )
    return Texts([str.__str__(item) for item in items], single, series)  # msgspec cannot encode subclasses.


def _is_text(item: object) -> bool:
    try:
        return isinstance(item, str) and bool(item.strip().encode())
    except UnicodeError:
        return False

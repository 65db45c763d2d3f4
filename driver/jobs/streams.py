"""Joins the text that the attempts of one task generate, so that a client receives each character once."""

from __future__ import annotations

import asyncio

from computemesh.models.batch import MAX_RESULT_SIZE

DIVERGED = (
    "The node that had begun the answer became unavailable, and the next node generated a different text. "
    "The answer is incomplete and was not charged. Send the request again."
)


class AnswerStream:
    """The text of an answer so far.

    A new attempt starts from the beginning with the same seed. The stream continues if it reproduces the known text.

    Examples
    --------
    >>> stream = AnswerStream()
    >>> [stream.add(0, "Par"), stream.add(0, "Paris"), stream.add(0, "Lyon")], stream.text
    ([True, True, False], 'Paris')
    """

    def __init__(self) -> None:
        self.text = ""
        self.changed = asyncio.Event()
        self.invalid = False
        """Whether a node has found the request invalid."""

    def add(self, offset: int, text: str) -> bool:
        """Add the part that starts at the character `offset`. Return False if it contradicts the known text."""
        known = self.text[offset : offset + len(text)]
        if not text.startswith(known):
            return False
        # After a lost part, the task's result supplies the rest.
        if offset <= len(self.text) < offset + len(text) <= MAX_RESULT_SIZE:
            self.text += text[len(known) :]
            self.changed.set()
        return True

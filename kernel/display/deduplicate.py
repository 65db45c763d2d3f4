"""What the shadows of a cell's runs say: kept aside, and shown of the one that ended first, as far as it is new."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

KEPT_MESSAGES = 5_000
"""Of one shadow; later ones are dropped, and the result tells how many there were."""


class Asides:
    """The words of shadows, and how much of the same the official executions have said already."""

    def __init__(self) -> None:
        self._said: defaultdict[tuple[int, str], list[Mapping[str, Any]]] = defaultdict(list)
        """Messages by run and node."""
        self._count: defaultdict[tuple[int, str], int] = defaultdict(int)
        self._known: dict[tuple[int, str], tuple[int, Any]] = {}
        """Length and hash of what was shown, by run and stream."""
        self._displays: defaultdict[int, int] = defaultdict(int)

    def take(self, message: Mapping[str, Any]) -> None:
        """Take a shadow's message."""
        key = message["index"], message["shadow"]
        self._count[key] += 1
        if len(self._said[key]) < KEPT_MESSAGES:
            self._said[key].append(message)

    def shown(self, message: Mapping[str, Any]) -> None:
        """Note what an official execution has said."""
        index = message["index"]
        if message["kind"] == "text":
            text = message["text"]
            length, known = self._known.get((index, message["stream"]), (0, None))
            known = known or hashlib.blake2b()
            known.update(text.encode(errors="surrogatepass"))
            self._known[index, message["stream"]] = length + len(text), known
        elif message["kind"] == "display":
            self._displays[index] += 1

    def begins(self, index: int) -> None:
        """An official execution of a run begins anew."""
        self._known = {key: known for key, known in self._known.items() if key[0] != index}
        self._displays.pop(index, None)

    def received(self, index: int, node: str) -> int | None:
        """Return how many messages of a run's shadow on `node` have come; None: there is none."""
        return self._count.get((index, node))

    def news(self, index: int, node: str) -> Iterator[Mapping[str, Any]]:
        """Yield what the shadow on `node`, whose result counts, has said beyond what was shown; forget the others."""
        said = self._said.get((index, node), [])
        self._said = defaultdict(list, {key: words for key, words in self._said.items() if key[0] != index})
        texts: defaultdict[str, str] = defaultdict(str)
        for message in said:
            if message["kind"] == "text":
                texts[message["stream"]] += message["text"]
        skipped = {stream: self._shown_of(index, stream, text) for stream, text in texts.items()}
        displays = self._displays[index]
        for message in said:
            if message["kind"] == "text":
                left = skipped[message["stream"]]
                skipped[message["stream"]] = max(0, left - len(message["text"]))
                if left < len(message["text"]):
                    yield {**message, "text": message["text"][left:]}
            elif message["kind"] == "display":
                displays -= 1
                if displays < 0:
                    yield message
            elif message["kind"] != "start":
                yield message

    def _shown_of(self, index: int, stream: str, text: str) -> int:
        """Return how many characters of `text` were shown already; none if something else was."""
        length, known = self._known.get((index, stream), (0, None))
        if known is None or length > len(text):
            return 0
        same = hashlib.blake2b(text[:length].encode(errors="surrogatepass")).digest() == known.digest()
        return length if same else 0


# What a task says again that went on from an image of itself: known by where it stands among all that it says.  Its
# process remembers how far it was when the image was taken, and says on from there; the notebook may have more of it.


class SaidAgain:
    """How much of the runs of one cell has been shown: characters of each stream, and displays."""

    def __init__(self) -> None:
        self._shown: dict[tuple[int, str], int] = {}

    def begins(self, index: int) -> None:
        """A run begins, perhaps anew."""
        self._shown = {key: shown for key, shown in self._shown.items() if key[0] != index}

    def new_part(self, message: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Return a message without what has been shown of it; None if that is all."""
        at = message.get("at")
        if at is None:
            return message
        text = message["kind"] == "text"
        key = message["index"], message["stream"] if text else message["kind"]
        shown, end = self._shown.get(key, 0), at + (len(message["text"]) if text else 1)
        if end <= shown:
            return None
        self._shown[key] = end
        return {**message, "text": message["text"][max(0, shown - at) :]} if text else message

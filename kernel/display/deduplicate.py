"""What the shadows of a cell's runs say: kept aside, and shown of the one that ended first, as far as it is new."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

MAX_BUFFERED_MESSAGES = 5_000
"""Of one shadow; later ones are dropped, and the result tells how many there were."""


class DuplicateAttemptBuffer:
    """The words of shadows, and how much of the same the official executions have said already."""

    def __init__(self) -> None:
        self._messages: defaultdict[tuple[int, str], list[Mapping[str, Any]]] = defaultdict(list)
        """Messages by run and node."""
        self._count: defaultdict[tuple[int, str], int] = defaultdict(int)
        self._shown_text: dict[tuple[int, str], tuple[int, Any]] = {}
        """Length and hash of what was shown, by run and stream."""
        self._displays: defaultdict[int, int] = defaultdict(int)

    def add(self, message: Mapping[str, Any]) -> None:
        """Take a shadow's message."""
        key = message["index"], message["duplicate_node"]
        self._count[key] += 1
        if len(self._messages[key]) < MAX_BUFFERED_MESSAGES:
            self._messages[key].append(message)

    def record_shown(self, message: Mapping[str, Any]) -> None:
        """Note what an official execution has said."""
        index = message["index"]
        if message["kind"] == "text":
            text = message["text"]
            length, hasher = self._shown_text.get((index, message["stream"]), (0, None))
            hasher = hasher or hashlib.blake2b()
            hasher.update(text.encode(errors="surrogatepass"))
            self._shown_text[index, message["stream"]] = length + len(text), hasher
        elif message["kind"] == "display":
            self._displays[index] += 1

    def reset(self, index: int) -> None:
        """An official execution of a run begins anew."""
        self._shown_text = {key: entry for key, entry in self._shown_text.items() if key[0] != index}
        self._displays.pop(index, None)

    def count_received(self, index: int, node: str) -> int | None:
        """Return how many messages of a run's shadow on `node` have come; None: there is none."""
        return self._count.get((index, node))

    def pop_unseen(self, index: int, node: str) -> Iterator[Mapping[str, Any]]:
        """Yield what the shadow on `node`, whose result counts, has said beyond what was shown; forget the others."""
        messages = self._messages.get((index, node), [])
        self._messages = defaultdict(
            list, {key: buffered for key, buffered in self._messages.items() if key[0] != index}
        )
        texts: defaultdict[str, str] = defaultdict(str)
        for message in messages:
            if message["kind"] == "text":
                texts[message["stream"]] += message["text"]
        skipped = {stream: self._shown_prefix_length(index, stream, text) for stream, text in texts.items()}
        displays = self._displays[index]
        for message in messages:
            if message["kind"] == "text":
                skip = skipped[message["stream"]]
                skipped[message["stream"]] = max(0, skip - len(message["text"]))
                if skip < len(message["text"]):
                    yield {**message, "text": message["text"][skip:]}
            elif message["kind"] == "display":
                displays -= 1
                if displays < 0:
                    yield message
            elif message["kind"] != "start":
                yield message

    def _shown_prefix_length(self, index: int, stream: str, text: str) -> int:
        """Return how many characters of `text` were shown already; none if something else was."""
        length, hasher = self._shown_text.get((index, stream), (0, None))
        if hasher is None or length > len(text):
            return 0
        same = hashlib.blake2b(text[:length].encode(errors="surrogatepass")).digest() == hasher.digest()
        return length if same else 0


# What a task says again that went on from an image of itself: known by where it stands among all that it says.  Its
# process remembers how far it was when the image was taken, and says on from there; the notebook may have more of it.


class OffsetDeduplicator:
    """How much of the runs of one cell has been shown: characters of each stream, and displays."""

    def __init__(self) -> None:
        self._offsets: dict[tuple[int, str], int] = {}

    def reset(self, index: int) -> None:
        """A run begins, perhaps anew."""
        self._offsets = {key: shown for key, shown in self._offsets.items() if key[0] != index}

    def trim(self, message: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Return a message without what has been shown of it; None if that is all."""
        offset = message.get("offset")
        if offset is None:
            return message
        is_text = message["kind"] == "text"
        key = message["index"], message["stream"] if is_text else message["kind"]
        shown, end = self._offsets.get(key, 0), offset + (len(message["text"]) if is_text else 1)
        if end <= shown:
            return None
        self._offsets[key] = end
        return {**message, "text": message["text"][max(0, shown - offset) :]} if is_text else message

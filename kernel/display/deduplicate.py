"""Drop repeated output of runs that are replicated, speculated or restored from a snapshot.

A *run* is one execution of a cell, such as one iteration of ``%%mesh for``. A *duplicate* attempt repeats the *primary*
(original) attempt on another node. `remote.sink` describes the messages.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

MAX_BUFFERED_MESSAGES = 5_000
"""Limit per duplicate attempt. Later messages are counted and dropped."""


class DuplicateAttemptBuffer:
    """Buffer for the output of duplicate (speculative or replica) attempts.

    Only the primary attempt streams its output. If a duplicate finishes first, its output is shown afterwards, without
    the prefix that the primary attempt has already printed.
    """

    def __init__(self) -> None:
        self._messages: defaultdict[tuple[int, str], list[Mapping[str, Any]]] = defaultdict(list)
        """Buffered messages by (run index, node)."""
        self._count: defaultdict[tuple[int, str], int] = defaultdict(int)
        self._shown_text: dict[tuple[int, str], tuple[int, hashlib.blake2b]] = {}
        """Length and hash of the text shown so far, by (run index, stream)."""
        self._displays: defaultdict[int, int] = defaultdict(int)

    def add(self, message: Mapping[str, Any]) -> None:
        """Buffer a message of a duplicate attempt."""
        key = message["index"], message["duplicate_node"]
        self._count[key] += 1
        if len(self._messages[key]) < MAX_BUFFERED_MESSAGES:
            self._messages[key].append(message)

    def record_shown(self, message: Mapping[str, Any]) -> None:
        """Record a message of the primary attempt as shown."""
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
        """Forget the shown output of a run whose primary attempt restarts."""
        self._shown_text = {key: entry for key, entry in self._shown_text.items() if key[0] != index}
        self._displays.pop(index, None)

    def count_received(self, index: int, node: str) -> int | None:
        """Return the message count of the duplicate attempt on `node`, or None if there is no such attempt."""
        return self._count.get((index, node))

    def pop_unseen(self, index: int, node: str) -> Iterator[Mapping[str, Any]]:
        """Yield the unseen output of the attempt on `node`, and discard all buffers of the run."""
        messages = self._messages.get((index, node), [])
        for key in [key for key in self._messages if key[0] == index]:
            del self._messages[key]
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
        """Return the length of the shown text if it is a prefix of `text`, otherwise 0."""
        length, hasher = self._shown_text.get((index, stream), (0, None))
        if hasher is None or length > len(text):
            return 0
        same = hashlib.blake2b(text[:length].encode(errors="surrogatepass")).digest() == hasher.digest()
        return length if same else 0


class OffsetDeduplicator:
    """Filter that drops repeated output by its stream offset.

    A task that is restored from a snapshot repeats the output it produced after the snapshot. Offsets count characters
    for text streams and messages for displays.
    """

    def __init__(self) -> None:
        self._offsets: dict[tuple[int, str], int] = {}

    def reset(self, index: int) -> None:
        """Forget the offsets of a run that restarts from the beginning."""
        self._offsets = {key: shown for key, shown in self._offsets.items() if key[0] != index}

    def trim(self, message: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Return the unseen part of `message`, or None if all of it has been shown."""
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

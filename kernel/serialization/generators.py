"""Random generators in the inputs of tasks. Plain copies of a generator would all draw the same numbers.

A global generator, such as the one behind `random.random`, is pickled by reference. Any other generator is pickled by
value. If several runs receive it, each run reseeds its copy from a common seed and the run's index. The sender's
generator is reseeded too, so that the next submission gets other numbers.
A *run* is one call of a function or one execution of a cell.
"""

from __future__ import annotations

import hashlib
import importlib
import random
import sys
from collections.abc import Callable
from typing import Any

_GLOBAL_GENERATORS = {
    "random": ("random", "_inst"),
    "numpy": ("numpy.random.mtrand", "_rand"),
    "torch": ("torch", "default_generator"),
}
_GENERATOR_TYPES = (
    ("random", "Random"),
    ("numpy.random", "Generator"),
    ("numpy.random", "RandomState"),
    ("numpy.random", "BitGenerator"),
    ("torch", "Generator"),
)
_SEED_SIZE = 16  # bytes
_SENDER_STREAM = -1


def _get_if_imported(module: str, name: str) -> Any:
    return getattr(sys.modules.get(module), name, None)


def get_generator_types() -> tuple[type, ...]:
    """Return the generator classes of the libraries that this process has imported."""
    return tuple(kind for module, name in _GENERATOR_TYPES if isinstance(kind := _get_if_imported(module, name), type))


def reduce_global(generator: object) -> tuple[Callable[[str], object], tuple[str]] | None:
    """Return a ``__reduce__`` tuple that resolves to the receiver's global generator, or None for other generators."""
    for library, (module, name) in _GLOBAL_GENERATORS.items():
        if generator is _get_if_imported(module, name):
            return _load_global, (library,)
    return None


def _load_global(library: str) -> object:
    module, name = _GLOBAL_GENERATORS[library]
    return getattr(importlib.import_module(module), name)


def advance(generator: Any) -> bytes:
    """Draw a seed from `generator` and return it. The generator continues with an unrelated stream."""
    if isinstance(generator, random.Random):
        seed = generator.randbytes(_SEED_SIZE)
    elif _is_torch(generator):
        torch = sys.modules["torch"]
        seed = bytes(torch.randint(256, (_SEED_SIZE,), generator=generator, device=generator.device).tolist())
    else:
        seed = _get_bit_generator(generator).random_raw(4).astype("<u8").tobytes()  # Some have only 32 bits per draw.
    reseed(generator, seed, _SENDER_STREAM)
    return seed


def reseed(generator: Any, seed: bytes, stream: int) -> None:
    """Reseed `generator` in place. Different values of `stream` give independent streams for one `seed`."""
    value = _hash(b"%d:%b" % (stream, seed))
    if isinstance(generator, random.Random):
        generator.seed(value)
    elif _is_torch(generator):
        # The CPU generator uses only 32 bits of its seed, so the hashes of a large loop could collide.
        generator.manual_seed((_hash(seed) + stream) % 2**63)
    else:
        bits = _get_bit_generator(generator)
        fresh = type(bits)(value)
        # Unlike `state`, the pickled state includes the seed sequence, from which `spawn` derives generators.
        bits.__setstate__(fresh.__reduce__()[2])
        if isinstance(generator, sys.modules["numpy.random"].RandomState):
            generator.set_state({**fresh.state, "has_gauss": 0, "gauss": 0.0})


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.sha256(data).digest())


def _is_torch(generator: object) -> bool:
    return isinstance(generator, _get_if_imported("torch", "Generator") or ())


def _get_bit_generator(generator: object) -> Any:
    """Return the bit generator of a NumPy `Generator` or `RandomState`. A bit generator stands for itself."""
    return getattr(generator, "_bit_generator", generator)

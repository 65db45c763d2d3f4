"""Serialization of variables and deduplication of uploads."""

from __future__ import annotations

import pickle
import resource

import numpy as np
import pytest

import computemesh
from computemesh.exceptions import SerializationError
from computemesh.kernel.client.upload_cache import UploadCache, Uploader
from computemesh.kernel.magics.validation import pack_names
from computemesh.kernel.serialization.blobs import MIN_BLOB_SIZE, Blob
from computemesh.kernel.serialization.pickler import pack, unpack
from computemesh.storage.content import hash_content

LIMIT = 1_000_000_000


def receive(packed) -> dict:
    """Deserialize the values as a node would."""
    return unpack(packed.data, {}, [future.result() for future in packed.futures])


def upload(mesh, namespace, names=None):
    return Uploader(mesh).upload(pack_names(names or namespace, namespace, LIMIT))


def test_large_buffers_are_out_of_band():
    packed = pack([np.zeros(MIN_BLOB_SIZE // 8), np.zeros(10)], {})
    assert [len(part.buffers) for part in packed.parts] == [1]
    assert len(packed.parts[0].stream) < 2000
    assert packed.size > MIN_BLOB_SIZE
    restored = unpack(packed.data, {})
    restored[0][0] = restored[1][0] = 1
    assert (restored[0].sum(), restored[1].sum()) == (1, 1), "both arrays are writable"


def test_shared_references_are_preserved(mesh):
    big = np.arange(300_000)
    namespace = {"a": big, "b": [big], "c": {"view": big}}
    restored = receive(upload(mesh, namespace))
    assert restored["a"] is restored["b"][0] is restored["c"]["view"]


def test_uploads_are_deduplicated(mesh):
    big = np.arange(300_000)
    namespace = {"big": big, "small": 1}
    upload(mesh, namespace)
    assert mesh.upload_cache.bytes_sent == big.nbytes
    for small in range(3):
        packed = upload(mesh, {**namespace, "small": small})
        assert len(packed.data) < 2000
    upload(mesh, {"other": big.copy()})
    assert mesh.upload_cache.bytes_sent == big.nbytes, "equal contents are deduplicated across variables"
    big[5] = 0
    restored = receive(upload(mesh, namespace))
    assert mesh.upload_cache.bytes_sent == 2 * big.nbytes
    assert restored["big"][5] == 0


def test_previous_value_is_released(mesh):
    big = np.arange(300_000)
    namespace = {"big": big}
    upload(mesh, namespace)
    assert mesh.upload_cache.size == big.nbytes
    big += 1
    upload(mesh, namespace)
    assert mesh.upload_cache.size == big.nbytes, "the previous buffer is released"
    namespace["big"] = 5
    upload(mesh, namespace)
    assert mesh.upload_cache.size == 0


def test_shared_buffer_is_retained(mesh):
    big = np.arange(300_000)
    upload(mesh, {"a": big, "b": big.copy()})
    upload(mesh, {"a": 1, "b": big.copy()})
    assert mesh.upload_cache.size == big.nbytes


def test_cache_size_limit(mesh):
    mesh.upload_cache = UploadCache(limit=5_000_000)
    for number in range(6):
        Uploader(mesh).upload(pack(np.full(250_000, number), {}))
    assert mesh.upload_cache.size <= 5_000_000


def test_large_pickle_is_sent_once(mesh):
    rows = [{"number": number, "text": f"row {number}"} for number in range(40_000)]
    for small in ([1, {2: 3}], ["other", object], 5):
        restored = receive(upload(mesh, {"a": small, "rows": rows, "z": small}))
        assert restored["rows"] == rows
        assert restored["a"] == small
    assert mesh.upload_cache.bytes_sent < 1.5 * len(pickle.dumps(rows))


def test_text_and_dataframe_round_trip(mesh):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"x": np.arange(200_000), "y": [f"name {number}" for number in range(200_000)]})
    namespace = {"frame": frame, "text": "x" * 2_000_000, "data": b"y" * 2_000_000}
    restored = receive(upload(mesh, namespace))
    pandas.testing.assert_frame_equal(restored["frame"], frame)
    assert (restored["text"], restored["data"]) == (namespace["text"], namespace["data"])
    restored["frame"].loc[0, "x"] = 7


def test_in_place_changes_are_isolated(mesh):
    def mutate(x):
        before = int(x[0])
        x[0] = 99
        return before

    x = np.zeros(300_000)
    assert computemesh.gather(computemesh.map(lambda _, x: mutate(x), range(6), x=x)) == [0] * 6


def test_array_reaches_each_node_once(mesh_with_plugin):
    mesh = mesh_with_plugin
    counter = TrafficCounter(mesh.client)
    big = np.random.default_rng(0).random(2_500_000)
    for _ in range(2):
        totals = computemesh.gather(computemesh.map(lambda number, big: (number, big.sum()), range(8), big=big))
        assert {round(total, 3) for _, total in totals} == {round(big.sum(), 3)}
        # Every two seconds Dask drops copies that no task waits for. Our plugin keeps these for the next cell.
        mesh.client.amm.run_once()
    assert mesh.upload_cache.bytes_sent == big.nbytes
    received = counter.bytes()
    assert max(received) < 1.2 * big.nbytes
    assert max(received) > 0.9 * big.nbytes, "the counter saw the transfer"


class TrafficCounter:
    """Counts the bytes that each worker reads from its sockets."""

    def __init__(self, client) -> None:
        self._client = client
        self._client.run(count_reads)
        self._before = self._client.run(bytes_read)

    def bytes(self):
        return [now - self._before[name] for name, now in self._client.run(bytes_read).items()]


def count_reads() -> None:
    from tornado.iostream import IOStream

    if hasattr(IOStream, "mesh_counted"):
        return
    IOStream.mesh_counted = 0
    original = IOStream.read_from_fd

    def read(self, buffer):
        size = original(self, buffer)
        IOStream.mesh_counted += size or 0
        return size

    # Patch the class, so that existing connections are counted too.
    IOStream.read_from_fd = read


def bytes_read() -> int:
    from tornado.iostream import IOStream

    return IOStream.mesh_counted


def test_lost_buffer_is_resent(mesh):
    big = np.arange(300_000)
    packed = upload(mesh, {"big": big})
    packed.futures[0].result()
    mesh.client.cancel(packed.futures, force=True)
    resent = upload(mesh, {"big": big})
    assert (receive(resent)["big"] == big).all()


def test_blob_pickles_without_copy():
    content = bytearray(2_000_000)
    buffers = []
    data = pickle.dumps(Blob(content, True), protocol=5, buffer_callback=buffers.append)
    assert len(data) < 200
    assert len(buffers) == 1


def test_upload_memory_use(mesh):
    """An upload makes one copy, and Dask's transport may briefly hold another."""
    import tracemalloc

    big = np.zeros(5_000_000)
    uploader = Uploader(mesh)
    tracemalloc.start()
    packed = pack_names({"big"}, {"big": big}, LIMIT)
    hash_content(big)
    assert tracemalloc.get_traced_memory()[1] < 0.1 * big.nbytes
    assert len(uploader.upload(packed).futures) == 1
    peak = tracemalloc.get_traced_memory()[1]
    resent = uploader.upload(packed)
    resent.futures[0].result()
    tracemalloc.stop()
    assert peak < 2.2 * big.nbytes, peak / big.nbytes


def test_size_checked_before_pickling():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with pytest.raises(
        SerializationError, match=r"`big` is 2.* exceeds the input limit of 100.*--max-input-size 220MB"
    ):
        pack_names({"big", "small"}, {"big": np.zeros(25_000_000), "small": 1}, 100_000_000)
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 100_000
    with pytest.raises(SerializationError, match=r"`rows`.*--max-input-size"):
        pack_names({"rows", "small"}, {"rows": [str(n) for n in range(50_000)], "small": 1}, 200_000)


def test_unpicklable_variable_error():
    import threading

    with pytest.raises(SerializationError, match=r"Cannot send `lock`, a _thread.lock.*Create it inside the cell"):
        pack_names({"lock", "x"}, {"x": 1, "lock": threading.Lock()}, LIMIT)


def test_cells_deduplicate_uploads(notebook, mesh):
    notebook.value("import numpy as np\nbig = np.arange(300_000)")
    assert notebook.value("%%mesh\nint(big[1])") == 1
    assert notebook.value("%%mesh for n in range(6)\nint(big[n])") == [0, 1, 2, 3, 4, 5]
    assert mesh.upload_cache.bytes_sent == 300_000 * 8
    notebook.value("big[0] = 9")
    assert notebook.value("%%mesh for n in range(2)\nbig[1] += n\nint(big[0])") == [9, 9]
    assert mesh.upload_cache.bytes_sent == 2 * 300_000 * 8
    assert mesh.upload_cache.size == 300_000 * 8, "the previous buffer is released"


def test_cell_imports_local_module(notebook, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "sibling_helper.py").write_text("ANSWER = 42\n")
    assert notebook.value("%%mesh\nfrom sibling_helper import ANSWER\nANSWER") == 42


def test_cell_reads_uploaded_file(notebook, mesh, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.csv").write_text("1,2")
    notebook.value("import computemesh\nfiles = computemesh.upload('x.csv')")
    assert notebook.value("%%mesh\nopen('x.csv').read()") == "1,2"


def test_read_only_slices_are_distinct(mesh):
    data = memoryview(b"a" * MIN_BLOB_SIZE + b"b" * MIN_BLOB_SIZE)
    slices = [pickle.PickleBuffer(data[:MIN_BLOB_SIZE]), pickle.PickleBuffer(data[MIN_BLOB_SIZE:])]
    restored = receive(Uploader(mesh).upload(pack(slices, {})))
    assert [bytes(buffer[:1]) for buffer in restored] == [b"a", b"b"]

"""The output of sandboxed processes."""

import os

from computemesh.driver.clusters.process import read_lines


async def test_carriage_return_ends_line():
    reader, writer = os.pipe()
    os.write(writer, b"a\rb\r\nc")
    os.close(writer)
    assert [line async for line in read_lines(os.fdopen(reader, "rb"))] == ["a", "b", "c"]

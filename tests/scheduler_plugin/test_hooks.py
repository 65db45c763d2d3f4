"""Immediate and deferred callback lists."""

import asyncio

from computemesh.scheduler_plugin.hooks import DeferredHook, Hook


def test_listeners_run_in_order():
    calls, hook = [], Hook()
    hook.connect(calls.append)
    hook.connect(lambda value: calls.append(-value))
    hook(1)
    assert calls == [1, -1]


async def test_deferred_calls_coalesce_until_closed():
    calls, hook = [], DeferredHook()
    hook.connect(lambda: calls.append("call"))
    hook()
    hook()
    assert calls == []
    await asyncio.sleep(0)
    assert calls == ["call"]

    hook()
    hook.close()
    await asyncio.sleep(0)
    assert calls == ["call"]

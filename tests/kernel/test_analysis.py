"""Detection of the names that a cell reads, binds and deletes."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from computemesh.kernel import analysis
from computemesh.kernel.analysis import analyze_cell, parse_target_names

CONSTRUCTS = {
    "plain read": ("a + b", "a b", "", ""),
    "assignment": ("x = a", "a", "x", ""),
    "bound before it is read": ("x = 1\ny = x", "", "x y", ""),
    "read before it is bound": ("y = x\nx = 1", "x", "x y", ""),
    "conditional assignment": ("if a:\n    x = 1\nx", "a x", "x", ""),
    "augmented assignment": ("total += 1", "total", "total", ""),
    "delete": ("del x", "x", "", "x"),
    "delete after assignment": ("x = 1\ndel x", "", "x", "x"),
    "unpacking": ("a, (b, *c) = d", "d", "a b c", ""),
    "chained assignment": ("a = b = c", "c", "a b", ""),
    "item assignment": ("d['k'] = v", "d v", "", ""),
    "attribute assignment": ("o.x = v", "o v", "", ""),
    "annotated assignment": ("x: int = a", "a int", "x", ""),
    "walrus": ("(n := a) + n", "a", "n", ""),
    "walrus in a comprehension": ("[last := v for v in vs]", "vs", "last", ""),
    "list comprehension": ("[v * k for v in vs if v]", "k vs", "", ""),
    "nested comprehension": ("{i: [j for j in g(i)] for i in items}", "g items", "", ""),
    "generator expression": ("sum(v for v in vs)", "sum vs", "", ""),
    "for loop": ("for i in items:\n    use(i)", "items use", "i", ""),
    "while loop": ("while go:\n    go = step()", "go step", "go", ""),
    "with": ("with opened() as f:\n    f.read()", "opened", "f", ""),
    "import": ("import numpy as np\nnp.zeros(n)", "n", "np", ""),
    "import of a submodule": ("import os.path\nos.path.join(a)", "a", "os", ""),
    "from import": ("from math import pi as p\np * r", "r", "p", ""),
    "function": ("def f(x, y=d):\n    return x + k", "d k", "f", ""),
    "recursive function": ("def f(n):\n    return f(n - 1)", "f", "f", ""),
    "function with locals": ("def f():\n    t = 1\n    return t", "", "f", ""),
    "closure": ("def f():\n    t = a\n    def g():\n        return t + b\n    return g", "a b", "f", ""),
    "global in a function": ("def f():\n    global count\n    count = a", "a", "count f", ""),
    "lambda": ("f = lambda x: x + k", "k", "f", ""),
    "decorator": ("@deco\ndef f():\n    pass", "deco", "f", ""),
    "class": ("class A(Base):\n    x = k\n    def m(self):\n        return g(self.x)", "Base g k", "A", ""),
    "class that reads its own names": ("class A:\n    x = 1\n    y = x", "", "A", ""),
    "async function": ("async def f():\n    await g()", "g", "f", ""),
    "top-level await": ("x = await g(a)", "a g", "x", ""),
    "top-level async for": ("async for i in s:\n    t(i)", "s t", "i", ""),
    "try with a named exception": ("try:\n    f()\nexcept E as e:\n    g(e)", "E e f g", "e", "e"),
    "match": ("match p:\n    case {'k': v}:\n        r = v", "p v", "r v", ""),
    "f-string": ("s = f'{a:{w}}'", "a w", "s", ""),
    "conditional expression": ("x = a if c else b", "a b c", "x", ""),
    "starred call": ("f(*args, **kw)", "args f kw", "", ""),
    "assert": ("assert ok, message", "message ok", "", ""),
    "slice": ("x[a:b]", "a b x", "", ""),
    "set comprehension": ("{f(v) for v in vs}", "f vs", "", ""),
    "dict comprehension": ("{k: v for k, v in d.items()}", "d", "", ""),
    "comprehension over a bound name": ("vs = a\n[v for v in vs]", "a", "vs", ""),
    "comprehension variable of the same name": ("v = a\ns = [v for v in vs]\nv", "a vs", "v s", ""),
    "comprehension with a condition": ("[v for v in vs if ok(v) and go]", "go ok vs", "", ""),
    "lambda in a comprehension": ("[(lambda: v + k) for v in vs]", "k vs", "", ""),
    "async comprehension": ("x = [v async for v in s]", "s", "x", ""),
    "await in a comprehension": ("x = [await f(v) for v in vs]", "f vs", "x", ""),
    "async with": ("async with c as x:\n    x.go()", "c", "x", ""),
    "with of two": ("with a as x, b(x) as y:\n    pass", "a b", "x y", ""),
    "for with else": ("for i in s:\n    pass\nelse:\n    done()", "done s", "i", ""),
    "for over a pair": ("for a, (b, c) in s:\n    f(a)", "f s", "a b c", ""),
    "while with a walrus": ("while (n := f()):\n    g(n)", "f g", "n", ""),
    "augmented item": ("d[k] += v", "d k v", "", ""),
    "augmented attribute": ("o.n += v", "o v", "", ""),
    "augmented bound name": ("n = 0\nn += a", "a", "n", ""),
    "delete an item": ("del d[k]", "d k", "", ""),
    "delete an attribute": ("del o.x", "o", "", ""),
    "delete two": ("del a, b", "a b", "", "a b"),
    "starred assignment": ("first, *rest = s", "s", "first rest", ""),
    "swap": ("a, b = b, a", "a b", "a b", ""),
    "nested functions with nonlocal": (
        "def f():\n    n = 0\n    def g():\n        nonlocal n\n        n += k\n    return g",
        "k",
        "f",
        "",
    ),
    "default argument of the same name": ("def f(x=x):\n    return x", "x", "f", ""),
    "keyword-only default": ("def f(*, x=d):\n    return x", "d", "f", ""),
    "annotations of a function": ("def f(a: A, b: 'B' = None) -> R:\n    return g(a)", "A R g", "f", ""),
    "global deleted in a function": ("def f():\n    global t\n    del t", "t", "f", "t"),
    "class with a keyword": ("class A(Base, metaclass=M):\n    pass", "Base M", "A", ""),
    "class in a class": ("class A:\n    class B:\n        y = k\n    z = B", "k", "A", ""),
    "class attribute from a comprehension": ("class A:\n    xs = [f(v) for v in vs]", "f vs", "A", ""),
    "super": ("class A(B):\n    def m(self):\n        return super().m() + k", "B k super", "A", ""),
    "dataclass": ("@dataclass\nclass P:\n    x: int = d", "d dataclass int", "P", ""),
    "decorated method": ("class A:\n    @property\n    def m(self):\n        return k", "k property", "A", ""),
    "generator function": ("def f():\n    yield from g(k)", "g k", "f", ""),
    "try with else and finally": (
        "try:\n    a()\nexcept E:\n    b()\nelse:\n    c()\nfinally:\n    d()",
        "E a b c d",
        "",
        "",
    ),
    "except group": ("try:\n    f()\nexcept* E as g:\n    h(g)", "E f g h", "g", "g"),
    "raise from": ("raise A(x) from y", "A x y", "", ""),
    "match with a class and a guard": (
        "match p:\n    case Point(x=a) if a > k:\n        r = a",
        "Point k p",
        "r a",
        "",
    ),
    "match with a star": ("match p:\n    case [a, *b]:\n        pass\n    case _:\n        pass", "p", "a b", ""),
    "match on a value": ("match p:\n    case M.X | M.Y:\n        r = 1", "M p", "r", ""),
    "chained comparison": ("a < b <= c", "a b c", "", ""),
    "print with a format": ("print(f'{a!r:>{w}} {b=}')", "a b print w", "", ""),
    "matrix product": ("c = a @ b", "a b", "c", ""),
    "ellipsis and slices": ("x[..., a:b:c]", "a b c x", "", ""),
    "relative names in an import": ("from a.b import c as d, e", "", "d e", ""),
    "import in a function": ("def f():\n    import m\n    return m.x(k)", "k", "f", ""),
    "assignment in a try": ("try:\n    x = f()\nexcept E:\n    pass\nuse(x)", "E f use x", "x", ""),
    "bound in both branches": ("if a:\n    x = 1\nelse:\n    x = 2\nx", "a x", "x", ""),
    "mutual recursion": ("def f(n):\n    return g(n)\ndef g(n):\n    return f(n)", "g", "f g", ""),
    "exec of a string": ("exec(code)", "code exec", "", ""),
    "docstring": ("'just a text'", "", "", ""),
    "boolean short circuit": ("x = a and b or c", "a b c", "x", ""),
}


MAY_READ = {
    "try with a named exception": {"e"},
    "except group": {"g"},
    "match": {"v"},
    "match with a class and a guard": {"a"},
    "while with a walrus": {"n"},
    "bound in both branches": {"x"},
}
"""Names that the conservative analysis may additionally report as read."""


def find_mismatches(results: dict[str, list[list[str]]]) -> list[str]:
    """Return the constructs whose analysis differs from `CONSTRUCTS`."""
    mismatches = []
    for name, (_, *expected) in CONSTRUCTS.items():
        reads, binds, deletes = (set(words.split()) for words in expected)
        optional = MAY_READ.get(name, set())
        # The compiler loads these builtins implicitly.
        actual = set(results[name][0]) - {"AssertionError", "__build_class__"}
        if actual | optional != reads | optional or results[name][1:] != [sorted(binds), sorted(deletes)]:
            mismatches.append(f"{name}: {results[name]}")
    return mismatches


def analyze_constructs() -> dict[str, list[list[str]]]:
    results = {name: analyze_cell(source) for name, (source, *_) in CONSTRUCTS.items()}
    return {
        name: [sorted(result.reads), sorted(result.binds), sorted(result.deletes)] for name, result in results.items()
    }


@pytest.mark.parametrize("name", CONSTRUCTS)
def test_construct(name):
    assert not [line for line in find_mismatches(analyze_constructs()) if line.startswith(f"{name}:")]


def find_other_pythons() -> list[str]:
    """Return the installed interpreters of other Python versions."""
    results = {}
    for minor in range(11, 20):
        paths = [shutil.which(f"python3.{minor}"), *Path.home().glob(f".pyenv/versions/3.{minor}.*/bin/python")]
        for path in paths:
            if path and minor != sys.version_info.minor and _is_runnable(str(path)):
                results[minor] = str(path)
    return list(results.values())


def _is_runnable(python: str) -> bool:
    # pyenv shims of inactive versions exist but fail.
    return subprocess.run([python, "-c", ""], capture_output=True, check=False).returncode == 0


@pytest.mark.parametrize("python", [sys.executable, *find_other_pythons()])
def test_other_python_versions(python):
    source = Path(analysis.__file__).read_text("utf-8")
    script = (
        "import json, sys, types\nmodule = types.ModuleType('cell_names'); sys.modules['cell_names'] = module\n"
        "text, sources = json.load(sys.stdin)\nexec(text, vars(module))\n"
        "found = {name: module.analyze_cell(source) for name, source in sources.items()}\n"
        "print(json.dumps({n: [sorted(f.reads), sorted(f.binds), sorted(f.deletes)] for n, f in found.items()}))"
    )
    payload = json.dumps([source, {name: text for name, (text, *_) in CONSTRUCTS.items()}])
    process = subprocess.run([python, "-c", script], input=payload, capture_output=True, text=True, check=True)
    assert find_mismatches(json.loads(process.stdout)) == []


def test_construct_count():
    assert len(CONSTRUCTS) >= 60


def test_star_import():
    assert analyze_cell("from math import *").has_star_import
    assert not analyze_cell("import math").has_star_import


def test_loop_target_is_not_read():
    assert analyze_cell("x + k", "x").reads == {"k"}


@pytest.mark.parametrize(
    ("target", "names"), [("x", ("x",)), ("a, b", ("a", "b")), ("(a, (b, c))", ("a", "b", "c")), ("d[k]", ())]
)
def test_target_names(target, names):
    assert sorted(parse_target_names(target)) == sorted(names)

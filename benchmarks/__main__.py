"""Run one benchmark. The exit status is 1 if a result misses its goal."""

from __future__ import annotations

import argparse
import importlib
import json
import pkgutil
import sys

import benchmarks
from benchmarks.result import Result


def list_benchmarks() -> list[str]:
    names = (module.name for module in pkgutil.iter_modules(benchmarks.__path__))
    return sorted(name for name in names if not name.startswith("_") and name != "result")


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("name", choices=list_benchmarks(), help="the benchmark to run")
    parser.add_argument("--quick", action="store_true", help="run a short smoke test and ignore the goals")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    options = parser.parse_args(arguments)
    output: Result | list[Result] = importlib.import_module(f"benchmarks.{options.name}").run(options.quick)
    results = output if isinstance(output, list) else [output]
    for result in results:
        print(json.dumps(result.as_dict()) if options.json else result.as_text())
    return 0 if options.quick or all(result.met for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())

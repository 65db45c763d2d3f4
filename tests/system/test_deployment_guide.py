"""Runs the commands of the guide to high availability. Each machine is a network namespace and a home directory."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from computemesh.testing import wait_for
from computemesh.testing.network import virtual_network
from computemesh.testing.services import PostgresServer, find_postgres

pytestmark = pytest.mark.ha

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "administrators" / "high-availability.md"
# The machines share a file system.
SCP = 'scp() { cp "$1" "$HOME/../${2%:}/"; }; '


def test_three_drivers(tmp_path):
    with ExitStack() as stack:
        hosts = stack.enter_context(virtual_network()).add_lan("a", "b", "c", "db")
        database = stack.enter_context(PostgresServer(hosts["db"].address, hosts["db"].command))
        path = os.pathsep.join([str(Path(sys.executable).parent), str(find_postgres()), os.defpath])
        variables = {"PATH": path, "PGHOST": str(database.directory), "PGPORT": str(database.port)}
        drivers = []

        def start(machine, command, **options):
            home = tmp_path / machine
            arguments = [*hosts[machine].command, "bash", "-c", SCP + command]
            environment = {**variables, "HOME": str(home), **({"PGUSER": "postgres"} if machine == "db" else {})}
            return subprocess.Popen(arguments, cwd=home, env=environment, stderr=subprocess.STDOUT, **options)

        def run(machine, command):
            process = start(machine, command, stdout=subprocess.PIPE, text=True)
            output = process.communicate(timeout=120)[0]
            assert process.returncode == 0, f"{command}: {output}"
            return output

        def start_driver(machine, command):
            log = tmp_path / f"{machine}.log"
            drivers.append(
                driver := stack.enter_context(start(machine, command, stdout=stack.enter_context(log.open("w"))))
            )
            stack.callback(driver.terminate)
            wait_for(lambda: driver.poll() is not None or re.search("The mesh is up|is a follower", log.read_text()))
            assert driver.poll() is None, log.read_text()

        for machine, host in hosts.items():
            (tmp_path / machine).mkdir()
            subprocess.run([*host.command, "ip", "route", "replace", "default", "dev", "e0"], check=True)
        outputs = {}
        for machine, line in re.findall(r"^\w+@(\w+)\$ (.*)$", GUIDE.read_text(), re.MULTILINE):
            command = line.replace("db.example.org:5432", f"{database.host}:{database.port}")
            command = command.replace("/srv/mesh", str(tmp_path / "srv"))
            outputs[line] = (start_driver if "mesh up" in command else run)(machine, command)

        assert re.findall(r"^(\S+) +(leader|follower)", outputs["mesh drivers list"], re.MULTILINE) == [
            ("10.55.0.1:8790", "leader"),
            ("10.55.0.2:8790", "follower"),
            ("10.55.0.3:8790", "follower"),
        ]
        assert re.match(r"10.55.0.1:8790 stepped down. The leader is 10.55.0.[23]", outputs["mesh drivers step-down"])
        assert "change-me" not in "".join(log.read_text() for log in tmp_path.rglob("*.log"))
        run("a", "mesh down --yes")
        assert [driver.wait(60) for driver in drivers] == [0, 0, 0]

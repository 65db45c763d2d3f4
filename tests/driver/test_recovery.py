"""The driver refuses a lost, damaged or outdated journal until `mesh recover` has run."""

import datetime
import os
import shutil
from contextlib import closing

import pytest
from click.testing import CliRunner

from computemesh.driver.authority import open_authority
from computemesh.driver.books import Books
from computemesh.driver.commands import recover
from computemesh.driver.recovery import HEAD, JOURNAL, apply_recovery, open_journal, plan_recovery
from computemesh.errors import BadConfiguration

PAGE = 4096


@pytest.fixture
def home(tmp_path):
    """A home where eve is revoked. ``backup`` is a copy from before that, ``live`` one with a write-ahead log."""
    home = tmp_path / "home"
    with closing(open_journal(home)) as journal:
        open_authority(home / "driver", datetime.datetime.now(datetime.UTC))
        for serial, name in enumerate(("eve", "bob", "admin")):
            data = {"serial": str(serial), "role": "user", "name": name, "expires": 1e12, "digest": name}
            journal.append(1, 0, "certificate-issued", "", "", data)
    shutil.copytree(home / "driver", tmp_path / "backup")
    with closing(open_journal(home)) as journal:
        journal.append(1, 0, "certificates-denied", "", "", {"serials": ["0"]})
        shutil.copytree(home / "driver", tmp_path / "live")
    return home


def holders(home):
    with closing(open_journal(home)) as journal:
        return set(journal.replay(Books()).allowlist().valid.values())


def restore(home, copy="backup"):
    shutil.rmtree(home / "driver")
    shutil.copytree(home.parent / copy, home / "driver")


def halve(file):
    os.truncate(file, file.stat().st_size // 2)


def truncate_wal(home):
    restore(home, "live")
    halve(home / f"{JOURNAL}-wal")


LOST = {
    "halved": lambda home: halve(home / JOURNAL),
    "removed": lambda home: (home / JOURNAL).unlink(),
    "emptied": lambda home: os.truncate(home / JOURNAL, 0),
}
OUTDATED = {"wal": truncate_wal, "backup": restore, "no-head": lambda home: (home / HEAD).unlink()}


@pytest.mark.parametrize("damage", [*LOST, *OUTDATED])
def test_refused_until_recovered(home, damage):
    (LOST | OUTDATED)[damage](home)
    for _ in range(2):
        with pytest.raises(BadConfiguration, match="mesh recover"):
            open_journal(home)
    apply_recovery(home, plan_recovery(home, [] if damage in LOST else ["eve"]))
    assert holders(home) == (set() if damage in LOST else {"bob"})


@pytest.mark.parametrize("byte", [b"\x00", b"\xa5"])
def test_overwritten_page_refused(home, byte):
    intact = (home / JOURNAL).read_bytes()
    for start in range(0, len(intact), PAGE):
        (home / JOURNAL).write_bytes(intact[:start] + byte * PAGE + intact[start + PAGE :])
        with pytest.raises(BadConfiguration, match="mesh recover"):
            open_journal(home)


def test_crash_needs_no_recovery(home):
    restore(home, "live")
    assert holders(home) == {"bob", "admin"}


def test_copy_from_before_recovery_refused(home):
    (home / JOURNAL).unlink()
    apply_recovery(home, plan_recovery(home))
    restore(home)
    with pytest.raises(BadConfiguration, match="replaced"):
        open_journal(home)


def test_recovery_needs_consent(home):
    restore(home)
    assert "user eve" in CliRunner().invoke(recover, ["--home", str(home)], input="n\n").output
    with pytest.raises(BadConfiguration):
        open_journal(home)


def test_misspelled_name_refused(home):
    with pytest.raises(BadConfiguration, match="does not contain eva"):
        plan_recovery(home, ["eva"])

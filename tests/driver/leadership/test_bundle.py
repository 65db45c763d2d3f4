from dataclasses import replace

import pytest

from computemesh.driver.auth.key_files import read_keys
from computemesh.driver.leadership.bundle import Bundle, install_keys, read_bundle, write_bundle
from computemesh.exceptions import ConfigurationError

BUNDLE = Bundle({"authority.key": b"key", "authority.crt": b"crt", "secret.key": b"secret"}, "postgresql://", "", "/s")


def test_round_trip(tmp_path):
    write_bundle(file := tmp_path / "bundle", BUNDLE)
    assert file.stat().st_mode & 0o777 == 0o600
    install_keys(read_bundle(file), tmp_path / "driver")
    assert read_keys(tmp_path / "driver") == BUNDLE.files


@pytest.mark.parametrize("files", [{}, {**BUNDLE.files, "../../.bashrc": b""}])
def test_invalid_files(tmp_path, files):
    write_bundle(tmp_path / "bundle", replace(BUNDLE, files=files))
    with pytest.raises(ConfigurationError, match="not a valid bundle"):
        read_bundle(tmp_path / "bundle")


def test_other_mesh_is_not_overwritten(tmp_path):
    install_keys(BUNDLE, tmp_path)
    with pytest.raises(ConfigurationError, match="another mesh"):
        install_keys(replace(BUNDLE, files={**BUNDLE.files, "secret.key": b"other"}), tmp_path)

"""Versions and differences of the list of valid certificates."""

from computemesh.security.allowlist import AllowlistUpdate, add_version, diff_allowlists

OLD = add_version(AllowlistUpdate(valid={"a": "desk", "b": "rack"}, revoked=(1, 2**150)))


def test_version_depends_on_content():
    assert add_version(AllowlistUpdate(valid={"b": "rack", "a": "desk"}, revoked=(2**150, 1))).version == OLD.version
    assert add_version(AllowlistUpdate(valid=OLD.valid, revoked=(1,))).version != OLD.version
    assert add_version(AllowlistUpdate(valid={"a": "desk"}, revoked=OLD.revoked)).version != OLD.version


def test_diff_has_additions():
    new = add_version(AllowlistUpdate(valid={**OLD.valid, "c": "ada"}, revoked=OLD.revoked))
    assert diff_allowlists(OLD, new) == AllowlistUpdate(valid={"c": "ada"}, incremental=True, version=new.version)


def test_revocation_sends_complete_list():
    new = add_version(AllowlistUpdate(valid={"a": "desk"}, revoked=(*OLD.revoked, 3)))
    assert diff_allowlists(OLD, new) == new

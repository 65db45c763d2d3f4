# Install ComputeMesh on this machine and join a mesh:
#
#   … | sh -s -- --token ID.SECRET [--no-service] [other options of `mesh join`]
#
# The driver prepends these variables: its address (driver, url), its CA fingerprint (ca), its Python version (version),
# and the name and SHA-256 of the wheel (wheel, digest). Without --token, an existing node is upgraded.

set -eu

fail() {
    echo "Error: $1" >&2
    exit 1
}

find_python() {
    other_versions=
    for name in "python$version" python3 python; do
        candidate_version=$("$name" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || continue
        if [ "$candidate_version" = "$version" ]; then
            command -v "$name"
            return
        fi
        other_versions="$other_versions, $name is $candidate_version"
    done
    fail "The mesh requires Python $version, which is not on the PATH${other_versions}. Install it with one of these commands:
apt install python$version · dnf install python$version · brew install python@$version · uv python install $version"
}

download() {
    "$python" - "$url/$wheel" "$digest" "$1" <<'END'
import hashlib, ssl, sys, urllib.request
url, digest, file = sys.argv[1:]
# The digest came over a connection with a pinned key. It authenticates the wheel, so TLS verification is not needed.
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
try:
    data = urllib.request.urlopen(url, timeout=60, context=context).read()
except OSError as error:
    sys.exit("Error: Cannot download %s: %s" % (url, error))
if hashlib.sha256(data).hexdigest() != digest:
    sys.exit("Error: Checksum mismatch for %s. Nothing was installed." % url)
with open(file, "wb") as target:
    target.write(data)
END
}

# Tasks need FUSE to use the files of their users. Without root, `mesh join` names the package instead.
install_fuse() {
    [ "$(uname -s)" = Linux ] && [ "$(id -u)" -eq 0 ] && ! command -v fusermount3 >/dev/null || return 0
    echo "Installing the package fuse3" >&2
    manager=$(command -v apt-get || command -v dnf) && "$manager" install -y fuse3 </dev/null >/dev/null 2>&1 ||
        echo "Cannot install fuse3. Install it with your package manager." >&2
}

main() {
    service_option=--install-service
    for argument; do
        shift
        if [ "$argument" = --no-service ]; then service_option=; else set -- "$@" "$argument"; fi
    done
    python=$(find_python)
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    download "$directory/$wheel"
    mesh=$(PYTHONPATH="$directory/$wheel" "$python" -P -m computemesh.node_agent.deploy.install "$directory/$wheel")
    rm -rf "$directory"
    install_fuse
    exec "$mesh" join "$driver" --ca "$ca" $service_option "$@" </dev/null
}

# This must be the last line, so that a truncated download runs nothing.
main "$@"

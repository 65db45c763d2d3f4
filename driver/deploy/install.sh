# Installs ComputeMesh on this machine, and lends the machine to the mesh:
#
#   … | sh -s -- --token ID.SECRET [--no-service] [what else `mesh join` takes]
#
# Above, the driver has said where it is (driver, url), which CA is the mesh's (ca), which Python it runs (version), and
# which file to install (wheel, digest). Only what has this SHA-256 is run. Without --token a machine that is in the mesh
# already gets the driver's version.

set -eu

fail() {
    echo "Error: $1" >&2
    exit 1
}

find_python() {
    others=
    for name in "python$version" python3 python; do
        found=$("$name" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || continue
        if [ "$found" = "$version" ]; then
            command -v "$name"
            return
        fi
        others="$others, $name is $found"
    done
    fail "the mesh runs Python $version, and this machine has none on its PATH${others}. Install it, for example with one
of: apt install python$version · dnf install python$version · brew install python@$version · uv python install $version"
}

download() {
    "$python" - "$url/$wheel" "$digest" "$1" <<'END'
import hashlib, ssl, sys, urllib.request
url, digest, file = sys.argv[1:]
# The digest came over a connection whose key was checked; it, and not this connection, says that the file is right.
anybody = ssl.create_default_context()
anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
try:
    data = urllib.request.urlopen(url, timeout=60, context=anybody).read()
except OSError as error:
    sys.exit("Error: %s cannot be fetched: %s" % (url, error))
if hashlib.sha256(data).hexdigest() != digest:
    sys.exit("Error: %s is not what the driver said it would be: nothing of it was run" % url)
with open(file, "wb") as target:
    target.write(data)
END
}

main() {
    how=--install-service
    for word; do
        shift
        if [ "$word" = --no-service ]; then how=; else set -- "$@" "$word"; fi
    done
    python=$(find_python)
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    download "$folder/$wheel"
    mesh=$(PYTHONPATH="$folder/$wheel" "$python" -P -m computemesh.node_agent.deploy.install "$folder/$wheel")
    rm -rf "$folder"
    exec "$mesh" join "$driver" --ca "$ca" $how "$@" </dev/null
}

# The last line, so that half a script does nothing.
main "$@"

#!/usr/bin/env bash
# Installs the output of build.sh into a temporary directory, and runs each copy of the binary.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/.."

expected="toa-outbox $(python3 packages/version.py)"
out=$PWD/target/packages
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

tar -xzf "$out"/native/*.tar.gz --strip-components 1
npm install --prefix . --offline --no-audit --no-fund --loglevel error "$out"/{native,portable}/*.tgz >/dev/null
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check "$out"/native/*.whl
venv/bin/python -c 'import toa_outbox'

for binary in ./toa-outbox node_modules/.bin/toa-outbox venv/bin/toa-outbox; do
    actual=$("$binary" --version)
    if [[ $actual != "$expected" ]]; then
        echo "check.sh: $binary printed '$actual' instead of '$expected'" >&2
        exit 1
    fi
done

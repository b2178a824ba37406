#!/usr/bin/env bash
# Installs the migration tools and drivers that these tests need into .servers/examples. To use the
# result, set PYTHONPATH=.servers/examples/python.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")"

folder=../../.servers/examples
# Native modules depend on the runtime version.
contents="$(node --version) $(python3 --version) $(cat package.json requirements.txt)"
[[ ! -f $folder/contents || $(<"$folder/contents") != "$contents" ]] || exit 0

echo "Installing .servers/examples" >&2
rm -rf "$folder"
mkdir -p "$folder"
cp package.json "$folder"
# Without install scripts, Prisma does not download its native engines.
npm install --prefix "$folder" --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error >/dev/null
PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check \
    --target "$folder/python" --requirement requirements.txt >&2
echo "$contents" >"$folder/contents"

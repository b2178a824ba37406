#!/usr/bin/env bash
# Builds the npm and PyPI packages, including the x86-64 Linux binary, into target/packages.
# Run by `make packages`. Requires Rust, Node, and Python with pip.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/.."

# The platform's name in Rust, npm and pip.
target=x86_64-unknown-linux-gnu
platform=linux-x64
tags=manylinux_2_17_x86_64.manylinux2014_x86_64
# The oldest glibc that Rust supports. zig links against it regardless of the host's version.
glibc=2.17

out=$PWD/target/packages
tools=$out/tools work=$out/work

pip() {
    PIP_ROOT_USER_ACTION=ignore python3 -m pip --quiet --disable-pip-version-check "$@"
}

# Copy the version from Cargo.toml into both packages.
version=$(sed -n '/^version = "\(.*\)"$/{s//\1/p;q}' Cargo.toml)
sed -i "s/^\(  \"version\"\|    \"toa-outbox-[a-z0-9-]*\"\): \".*\"/\1: \"$version\"/" packages/js/package.json
sed -i "s/^version = \".*\"/version = \"$version\"/" packages/python/pyproject.toml

rm -rf "$work" "$out"/*.{tgz,whl}
mkdir -p "$work/npm"
[[ -d $tools ]] || pip install --target "$tools" cargo-zigbuild==0.24.1 ziglang==0.17.1 wheel==0.48.0

python3 packages/licenses.py "$target" >"$work/THIRD-PARTY.txt"

# Keep local paths out of the source locations embedded in the binary.
flags=
for sources in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do flags+="--remap-path-prefix=$sources=crates "; done
PYTHONPATH=$tools PATH=$tools/bin:$PATH CARGO_TARGET_DIR=$PWD/target RUSTFLAGS="$flags--remap-path-prefix=$PWD=" CARGO_PROFILE_RELEASE_STRIP=symbols \
    cargo zigbuild --locked --release --bin toa-outbox --target "$target.$glibc"
binary=target/$target/release/toa-outbox

# npm: the binary is a separate package that npm installs only on a matching platform.
install -m 755 "$binary" "$work/npm/toa-outbox"
install -m 644 "$work/THIRD-PARTY.txt" LICENSE-* "$work/npm"
cat >"$work/npm/package.json" <<END
{
  "name": "toa-outbox-$platform",
  "version": "$version",
  "description": "The toa-outbox binary for $platform (glibc $glibc or later)",
  "license": "MIT OR Apache-2.0",
  "os": ["${platform%-*}"],
  "cpu": ["${platform#*-}"],
  "libc": ["glibc"]
}
END
echo "The prebuilt binary for \`toa-outbox\`, installed as its optional dependency." >"$work/npm/README.md"
npm pack --silent --pack-destination "$out" "$work/npm" ./packages/js >/dev/null

# PyPI: a platform wheel with the binary, and a pure-Python wheel for all other platforms.
pip wheel --no-deps --wheel-dir "$out" packages/python
PYTHONPATH=$tools python3 -m wheel unpack --dest "$work" "$out"/*.whl >/dev/null
wheel=$work/toa_outbox-$version
install -D -m 755 "$binary" "$wheel/toa_outbox-$version.data/scripts/toa-outbox"
install -m 644 "$work/THIRD-PARTY.txt" "$wheel/toa_outbox-$version.dist-info/licenses"
sed -i '0,/^License-File:/s//License-File: THIRD-PARTY.txt\n&/' "$wheel/toa_outbox-$version.dist-info/METADATA"
PYTHONPATH=$tools python3 -m wheel pack --dest-dir "$work" "$wheel" >/dev/null
PYTHONPATH=$tools python3 -m wheel tags --platform-tag "$tags" "$work"/*.whl >/dev/null
mv "$work"/*manylinux*.whl "$out"

du -h "$out"/*.{tgz,whl}

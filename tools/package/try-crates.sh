#!/usr/bin/env bash
# Builds the README's program and tickets.rs outside the workspace from the packaged crates, and runs them.
#
#     tools/package/try-crates.sh target/package/out             # with the program of the release
#     tools/package/try-crates.sh target/package target/debug    # the directories with the crates and with `sequor`
#
# Like a new application, the program has no lock file, so it gets the newest version of each dependency.
set -euo pipefail
repository=$(realpath "$(dirname "$0")/../..")
artifacts=$(realpath "$1")
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir -p "$scratch"/{application/src/bin,programs/examples}

if [ $# -gt 1 ]; then
    cp "$2/sequor" "$scratch/programs"
else
    tar -xf "$artifacts/sequor-$version-$(uname -m)-linux.tar.gz" -C "$scratch/programs" --strip-components 1
fi

cd "$scratch/application"
awk '/^```/ { is_program = /rust/; next } is_program' "$repository/README.md" > src/main.rs
cp "$repository/client/examples/tickets.rs" src/bin
cat > Cargo.toml << END
[package]
name = "hello"
edition = "2024"

[dependencies]
sequor-client = "$version"
sequor-jobs = "$version"
sequor-wal = "$version"
$(grep -m 1 '^tokio = ' "$repository/docs/library.md")

[profile.dev]
debug = false

# The packages take the place of the registry.
[patch.crates-io]
END
for package in "$artifacts"/*-"$version".crate; do
    name=$(basename "$package" "-$version.crate")
    tar -xf "$package" -C "$scratch"
    for file in README.md LICENSE-MIT LICENSE-APACHE; do
        [ -s "$scratch/$name-$version/$file" ] || { echo "$package has no $file"; exit 1; }
    done
    echo "$name = { path = \"../$name-$version\" }" >> Cargo.toml
done

cargo build --quiet --target-dir target
cp target/debug/{hello,tickets} "$scratch/programs/examples"
"$repository/client/examples/check.py" "$scratch/programs" --readme --elected

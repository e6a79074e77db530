#!/usr/bin/env bash
# Installs Vault from conda-forge. Requires micromamba.
set -euo pipefail
version=2.0.1
[ -x "$version/bin/vault" ] || micromamba create --quiet --yes --prefix "$PWD/$version" -c conda-forge "vault=$version"
ln -sf "$version/bin/vault" vault
echo "Vault $version, two nodes"

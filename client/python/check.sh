#!/usr/bin/env bash
# Builds the Python package, installs it into a new virtual environment, and checks format, types and tests.
#
#     client/python/check.sh target/debug             # the directory with `sequor`
#     PYTHON=python3.14t client/python/check.sh target/debug -k fork      # another Python, and arguments for pytest
set -euo pipefail
programs=$(realpath "$1")
cd "$(dirname "$0")"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
"${PYTHON:-python3}" -m venv "$scratch/python"
export PATH=$scratch/python/bin:$programs:$PATH PYTHONDONTWRITEBYTECODE=1 MATURIN_NO_MISSING_BUILD_BACKEND_WARNING=1
pip install --quiet --disable-pip-version-check maturin==1.17.0 mypy==2.5.0 pytest==9.2.0 pytest-timeout==2.4.0 \
    ruff==0.17.8 pydantic==2.14.4 'tomli==2.*; python_version < "3.11"'

cargo fmt --check
ruff format --no-cache --check --quiet
ruff check --no-cache --quiet
# Clippy runs as part of the build: a separate run would check all dependencies again.
RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings__CLIPPY_HACKERY__ \
    maturin build --quiet --locked --compatibility linux --out "$scratch"
pip install --quiet --disable-pip-version-check "$scratch"/*.whl
mypy --cache-dir "$scratch/mypy" pysequor tests/typing_examples.py

# Leave the source directory, so that Python imports the installed package.
package=$PWD
cd "$scratch"
python -m mypy.stubtest pysequor._native
pytest -q -p no:cacheprovider --timeout 120 "$package/tests" "${@:2}"

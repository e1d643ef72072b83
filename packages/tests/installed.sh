#!/bin/sh
# Installs the built packages in `dist` beside the frameworks, and runs the packages' tests on them.
# The suite `clients` runs it in a fresh root. The arguments are the npm packages to add.
set -eu

export FRAMEWORKS=/tmp/frameworks PYTHONDONTWRITEBYTECODE=1
python3 -m venv "$FRAMEWORKS"
"$FRAMEWORKS/bin/pip" install -q --disable-pip-version-check -r packages/tests/requirements.txt \
    dist/gabion-*"$(uname -m)".whl
npm install --loglevel error --no-audit --no-fund --ignore-scripts --prefix "$FRAMEWORKS" \
    ./dist/gabion-[0-9]*.tgz ./dist/gabion-linux-*.tgz "$@"
cd packages/tests
# The sources are not here, and test_versions reads only those.
rm test_versions.py
"$FRAMEWORKS/bin/python" -m unittest discover

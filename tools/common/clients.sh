# What the Python and Node packages are tested and type-checked with. Source it after tools/lib.
# shellcheck shell=bash

CLIENTS="$CACHE/clients"
# Beyond packages/tests/requirements.txt.
CLIENTS_PIP=()
CLIENTS_NPM=(express@5.3.0 express4@npm:express@4.22.3 @types/express@5.0.6 @types/node@26.6.13
    cors@2.8.6 fastify@5.12.13 @fastify/cors@11.4.3 hono@5.0.10 @hono/node-server@2.2.1)

# Installs the frameworks into CLIENTS, which is a Python environment and has a node_modules.
need_frameworks() {
    local requirements="$ROOT/packages/tests/requirements.txt" versions
    versions="$(cat "$requirements") ${CLIENTS_NPM[*]}${CLIENTS_PIP[*]}"
    need_python
    need_node
    [ "$(cat "$CLIENTS/versions" 2>/dev/null)" != "$versions" ] || return 0
    say "installing the web frameworks into .cache/${CLIENTS##*/}"
    python_folder "$CLIENTS" FastAPI
    "$CLIENTS/bin/pip" install -q --disable-pip-version-check --no-input -r "$requirements" \
        "${CLIENTS_PIP[@]}" || die "pip could not install $requirements"
    npm install --loglevel error --no-audit --no-fund --ignore-scripts --prefix "$CLIENTS" \
        "${CLIENTS_NPM[@]}" || die "npm could not install ${CLIENTS_NPM[*]}"
    echo "$versions" >"$CLIENTS/versions"
}

# run_with_frameworks ARGUMENT...: runs Python with the package's sources, and GABIOND.
run_with_frameworks() {
    GABIOND="$(realpath "$GABIOND")" FRAMEWORKS="$CLIENTS" PYTHONDONTWRITEBYTECODE=1 \
        PYTHONPATH="$ROOT/packages/python/src" "$CLIENTS/bin/python" "$@"
}

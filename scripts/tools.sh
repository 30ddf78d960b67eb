# shellcheck shell=bash
# Sourced after prerequisites.sh. Installs development tools in pinned versions below target/tools, and adds them to PATH.

tools=$PWD/target/tools

# need_cargo_tool NAME VERSION
# Any version in PATH that is at least as new is accepted.
need_cargo_tool() {
    local prefix=$tools/$1-$2 found
    PATH=$prefix/bin:$PATH
    found=$("$1" --version 2>/dev/null | sed -n '1s/^[^ ]* \([^ ]*\).*/\1/p') || true
    [ -z "$found" ] || [ "$(printf '%s\n' "$2" "$found" | sort -V | head -n 1)" != "$2" ] || return 0
    echo "installing $1 $2"
    # The package from conda-forge takes seconds, and a build takes minutes.
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$1=$2" 2>/dev/null ||
        cargo install --locked --root "$prefix" "$1@$2" || return
    hash -r
}

# need_python_tools NAME==VERSION ...
need_python_tools() {
    local prefix=$tools/python
    if [ "$(cat "$prefix/installed" 2>/dev/null)" != "$*" ]; then
        python3 -m venv "$prefix" && "$prefix/bin/pip" install --quiet --disable-pip-version-check "$@" || return
        echo "$*" >"$prefix/installed"
    fi
    PATH=$prefix/bin:$PATH
}

# Installs the console's npm packages, unless the installed ones match the lock file.
need_web_packages() {
    cmp -s gatewayd/web/package-lock.json gatewayd/web/node_modules/.installed && return
    (cd gatewayd/web && npm ci --loglevel=error --no-progress && cp package-lock.json node_modules/.installed)
}

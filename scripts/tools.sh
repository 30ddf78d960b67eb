# shellcheck shell=bash
# Sourced after prerequisites.sh. Installs development tools in pinned versions below target/tools, and adds them to PATH.

tools=$PWD/target/tools

# from_conda_forge NAME VERSION
# Fails if micromamba is not installed.
from_conda_forge() {
    micromamba create --quiet --yes --prefix "$tools/$1-$2" --channel conda-forge "$1=$2" 2>/dev/null
}

# need_cargo_tool NAME VERSION
# Any version in PATH that is at least as new is accepted.
need_cargo_tool() {
    local prefix=$tools/$1-$2 found
    PATH=$prefix/bin:$PATH
    found=$("$1" --version 2>/dev/null | sed -n '1s/^[^ ]* \([^ ]*\).*/\1/p') || true
    [ -z "$found" ] || [ "$(printf '%s\n' "$2" "$found" | sort -V | head -n 1)" != "$2" ] || return 0
    echo "installing $1 $2"
    # The package from conda-forge takes seconds. A build takes minutes, and several times as long with optimization.
    from_conda_forge "$1" "$2" ||
        cargo install --locked --root "$prefix" "$1@$2" --debug --config profile.dev.debug=false \
            --config 'profile.dev.package."*".opt-level=0' --target-dir "$prefix.build" || return
    # An interrupted build would have resumed there.
    rm -rf "$prefix.build"
    hash -r
}

need_actionlint() {
    local version=1.7.12 architecture
    local bin=$tools/actionlint-$version/bin downloads=https://github.com/rhysd/actionlint/releases/download
    PATH=$bin:$PATH
    if command -v actionlint >/dev/null || from_conda_forge actionlint "$version"; then return; fi
    architecture=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
    mkdir -p "$bin"
    curl --proto '=https' -sSfL "$downloads/v$version/actionlint_${version}_linux_$architecture.tar.gz" |
        tar -xz -C "$bin" actionlint
}

# Accepts Node.js 26 or later, with npm, from PATH. Debian's version is too old.
need_node() {
    local version=26.10.0 found archive
    local prefix=$tools/nodejs-$version downloads=https://nodejs.org/dist/v$version
    # This folder has only node and npm. The bin folder from conda-forge would hide the system's openssl.
    local links=$prefix/links
    PATH=$links:$PATH
    found=$(node --version 2>/dev/null | sed -n 's/^v\([0-9]*\)\..*/\1/p') || true
    if [ "${found:-0}" -ge "${version%%.*}" ] && command -v npm >/dev/null; then return; fi
    echo "installing Node.js $version"
    rm -rf "$prefix"
    if ! from_conda_forge nodejs "$version"; then
        archive=node-v$version-linux-$(uname -m | sed 's/x86_64/x64/; s/aarch64/arm64/').tar.gz
        # The official build needs libatomic, which is installed with gcc.
        (
            mkdir -p "$prefix" && cd "$prefix" &&
                curl --proto '=https' -sSfL --remote-name-all "$downloads/$archive" "$downloads/SHASUMS256.txt" &&
                sha256sum --check --ignore-missing --quiet SHASUMS256.txt &&
                tar -xzf "$archive" --strip-components=1 --no-same-owner && rm "$archive"
        ) || return
    fi
    mkdir -p "$links" && ln -s ../bin/node ../bin/npm "$links" && hash -r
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

# Installs Patroni for the system's Python, which the user postgres can run too.
need_patroni() {
    local prefix=$tools/patroni packages=(
        patroni==4.0.6 click==8.1.7 dnspython==2.7.0 prettytable==3.11.0 psutil==6.1.0 psycopg2-binary==2.9.10
        python-dateutil==2.9.0.post0 python-etcd==0.4.5 PyYAML==6.0.2 six==1.16.0 urllib3==2.2.3 wcwidth==0.2.13
        ydiff==1.4.2
    )
    [ "$(cat "$prefix/installed" 2>/dev/null)" != "${packages[*]}" ] || return 0
    /usr/bin/python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv
    /usr/bin/python3 -m venv "$prefix" &&
        "$prefix/bin/pip" install --quiet --disable-pip-version-check --no-deps "${packages[@]}" || return
    echo "${packages[*]}" >"$prefix/installed"
}

# Installs Node.js, and the console's npm packages unless the installed ones match the lock file.
need_web_packages() {
    need_node || return
    cmp -s gatewayd/web/package-lock.json gatewayd/web/node_modules/.installed && return
    (cd gatewayd/web && npm ci --loglevel=error --no-progress && cp package-lock.json node_modules/.installed)
}

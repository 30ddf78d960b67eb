# shellcheck shell=bash
# Sourced by ./demo, ./test and other scripts. Installs a C compiler, make, git, curl and Rust if they are missing.
# A script that needs more calls need_packages, or sets needs=(COMMAND:PACKAGE ...) before it sources this file.

# Debian keeps ip, nginx and others here, which is not in every user's PATH.
PATH=$PATH:/usr/sbin:/sbin

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# install_packages PACKAGE ...
install_packages() {
    [ $# -gt 0 ] || return 0
    if ! command -v apt-get >/dev/null 2>&1; then
        echo "error: this is not a Debian or Ubuntu machine. Install the equivalents of these packages, then retry: $*" >&2
        exit 69
    fi
    if [ "$(id -u)" != 0 ] && ! command -v sudo >/dev/null 2>&1; then
        echo "error: packages are missing, and there is no sudo. Run 'apt-get install $*' as root, then retry." >&2
        exit 77
    fi
    echo "installing: $*"
    as_root apt-get update -q &&
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "$@"
}

# Prints the packages whose command or absolute path does not exist. Each argument is COMMAND:PACKAGE or PATH:PACKAGE.
missing_packages() {
    local need
    for need in "$@"; do
        [[ $need = /* && -e ${need%%:*} ]] || command -v "${need%%:*}" >/dev/null 2>&1 || echo "${need#*:}"
    done
}

# need_packages COMMAND:PACKAGE ...
need_packages() {
    local missing
    mapfile -t missing < <(missing_packages "$@")
    install_packages ${missing[@]+"${missing[@]}"}
}

# need_servers COMMAND:PACKAGE ...
# Debian starts a server when it is installed. The tests start their own, so the services of packages that are installed here are disabled.
need_servers() {
    local missing package
    mapfile -t missing < <(missing_packages "$@")
    [ ${#missing[@]} -gt 0 ] || return 0
    install_packages "${missing[@]}" || return
    [ -d /run/systemd/system ] || return 0
    for package in "${missing[@]}"; do
        as_root systemctl disable --now "${package%%-*}.service"
    done
}

# jemalloc is built with make.
needs+=(cc:gcc cc:libc6-dev make:make git:git curl:curl)
# Without these certificates curl and cargo trust no server. Only Debian and its derivatives keep them at this path.
if command -v apt-get >/dev/null 2>&1; then
    needs+=("${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}:ca-certificates")
fi
need_packages "${needs[@]}"
# Both rustup and cargo need HOME.
if [ -z "${HOME:-}" ]; then
    # Bash looks up the home directory in the user database only if HOME is unset.
    unset HOME
    HOME=~
    export HOME
fi
cargo_home=${CARGO_HOME:-$HOME/.cargo}
# Prefer rustup's cargo to the distribution's, which ignores rust-toolchain.toml.
[ -x "$cargo_home/bin/cargo" ] && PATH="$cargo_home/bin:$PATH"
rust_needed=$(sed -n 's/^channel = "\(.*\)"$/\1/p' rust-toolchain.toml)
# Succeeds if cargo and a recent enough compiler are installed. Sets rust_found.
has_required_rust() {
    rust_found=$(command -v cargo >/dev/null 2>&1 && rustc --version | cut -d' ' -f2) || return 1
    [ "$(printf '%s\n' "$rust_needed" "$rust_found" | sort -V | head -n 1)" = "$rust_needed" ]
}
if ! has_required_rust; then
    echo "missing: Rust $rust_needed${rust_found:+ (found $rust_found)}; installing it with rustup"
    if command -v rustup >/dev/null 2>&1; then
        rustup toolchain install "$rust_needed" --profile minimal --component rustfmt,clippy
    else
        # Skip the default toolchain, because rustup installs the one in rust-toolchain.toml on first use.
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain none
        PATH="$cargo_home/bin:$PATH"
    fi
    has_required_rust || {
        echo "error: rustc is ${rust_found:-still missing}, but $rust_needed is required. Check whether RUSTUP_TOOLCHAIN" \
            "is set or another cargo precedes $cargo_home/bin in PATH." >&2
        exit 69
    }
fi

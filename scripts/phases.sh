# shellcheck shell=bash
# Sourced by ./test and .ci/run.

. scripts/fast-builds.sh
export PYTHONDONTWRITEBYTECODE=1

# supervise SCRIPT [ARGUMENT ...]
# Restarts the calling script under scripts/runner/supervise.py, unless it already runs there.
supervise() {
    [ -n "${MAREEDB_REPORT:-}" ] || exec python3 scripts/runner/supervise.py "$@"
}

# phase NAME COMMAND [ARGUMENT ...]
# Runs a command, and records its time and exit code for the summary. `set -e` does not apply inside a function that is run this way.
phase() {
    local code=0
    echo "== $1"
    echo "$(date +%s) start $1" >>"$MAREEDB_REPORT/phases"
    "${@:2}" || code=$?
    echo "$(date +%s) $code $1" >>"$MAREEDB_REPORT/phases"
    return "$code"
}

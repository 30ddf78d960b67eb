# shellcheck shell=bash
# Sourced by ./demo, ./test and .ci/run. These settings shorten a build that is not shipped or measured.

# rustc allocates with jemalloc, and is up to a fifth faster with huge pages. It also keeps freed pages instead of
# faulting them in again. The server ignores this variable.
export MALLOC_CONF=thp:always,metadata_thp:always,dirty_decay_ms:60000

# The server's own jemalloc would be compiled with -O3 -g3, and three times: to list its internal symbols for renaming,
# for a library that is never linked, and for the one that is.
export EXTRA_CFLAGS="-O1 -g0" MAKEFLAGS="C_SYM_OBJS= C_SYMS= C_OBJS="

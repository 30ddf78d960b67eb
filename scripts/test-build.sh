# Sourced by ./test and .ci/run: settings for a build that is made once. To build is most of their time.
# Panics say their lines all the same.
export CARGO_PROFILE_DEV_DEBUG=0
export CARGO_INCREMENTAL=0
# In one piece a crate takes half the CPU time to build: pieces are optimized once by themselves and once together.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=1
# For the allocator, which would be built with -O3 -g3.
export EXTRA_CFLAGS="-O1 -g0"

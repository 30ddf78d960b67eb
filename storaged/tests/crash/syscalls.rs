//! Intercepts the C library functions that modify files, and reports the calls to a [`Recorder`].
//!
//! The test executable defines these functions, so the linker prefers them to the C library's. Each makes the system
//! call and reports it to the thread's recorder, if any, which also captures the calls of lsm-tree. The recorder's
//! final check fails if it has missed a change.
//!
//! No sync reaches the real disk, because the recorder tracks durability and no data has to outlive the test.

use crate::recorder::{Call, Recorder};
use libc::{AT_FDCWD, AT_REMOVEDIR, c_char, c_int, c_long, c_uint, c_void, off64_t, size_t, ssize_t};
use std::cell::RefCell;
use std::ffi::CStr;
use std::path::{Path, PathBuf};

thread_local! {
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

/// Records the calls of this thread while `run` runs.
pub fn record<R>(recorder: Recorder, run: impl FnOnce() -> R) -> (Recorder, R) {
    RECORDER.with(|active| *active.borrow_mut() = Some(recorder));
    let result = run();
    let recorder = RECORDER.with(|active| active.borrow_mut().take());
    (recorder.expect("the recorder was installed above"), result)
}

/// Calls `action` with this thread's recorder. Returns `None` outside [`record`], and for calls that the recorder
/// itself makes.
pub fn with<R>(action: impl FnOnce(&mut Recorder) -> R) -> Option<R> {
    RECORDER.try_with(|active| Some(action(active.try_borrow_mut().ok()?.as_mut()?))).ok()?
}

fn fail_with(errno: c_int) -> c_int {
    // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
    unsafe { *libc::__errno_location() = errno };
    -1
}

fn narrow(result: c_long) -> c_int {
    c_int::try_from(result).unwrap_or(-1)
}

/// # Safety
/// The requirements of [`CStr::from_ptr`] apply.
unsafe fn path_of(path: *const c_char) -> PathBuf {
    use std::os::unix::ffi::OsStrExt;
    // SAFETY: the caller guarantees that `path` is a valid C string.
    let bytes = unsafe { CStr::from_ptr(path) }.to_bytes();
    Path::new(std::ffi::OsStr::from_bytes(bytes)).to_owned()
}

/// # Safety
/// The requirements of open(2) apply. A caller that omits `mode` does not pass `O_CREAT`, so the register's content is
/// then ignored.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    // SAFETY: the caller guarantees that `path` is a valid C string.
    unsafe { openat64(AT_FDCWD, path, flags, mode) }
}

/// # Safety
/// The requirements of openat(2) apply. See also [`open64`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn openat64(dir: c_int, path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    // SAFETY: the caller guarantees that `path` is a valid C string.
    let name = unsafe { path_of(path) };
    if let Some(Err(errno)) = with(|recorder| recorder.before_open(dir, &name, flags)) {
        return fail_with(errno);
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    let fd = narrow(unsafe { libc::syscall(libc::SYS_openat, dir, path, flags, mode) });
    if fd >= 0 {
        with(|recorder| recorder.after_open(dir, &name, flags, fd));
    }
    fd
}

/// # Safety
/// The requirements of close(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn close(fd: c_int) -> c_int {
    with(|recorder| recorder.on_close(fd));
    // SAFETY: the caller's argument is forwarded unchanged.
    narrow(unsafe { libc::syscall(libc::SYS_close, fd) })
}

/// # Safety
/// The requirements of write(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, len: size_t) -> ssize_t {
    let at = with(|recorder| recorder.is_tracked(fd)).unwrap_or(false).then(|| {
        // SAFETY: `lseek` accesses no memory.
        unsafe { libc::lseek(fd, 0, libc::SEEK_CUR) }
    });
    // SAFETY: the caller guarantees that `bytes` is valid for `len` bytes.
    unsafe { put(fd, bytes, len, at, |len| libc::syscall(libc::SYS_write, fd, bytes, len)) }
}

/// # Safety
/// The requirements of pwrite(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(fd: c_int, bytes: *const c_void, len: size_t, at: off64_t) -> ssize_t {
    let known = with(|recorder| recorder.is_tracked(fd)).unwrap_or(false).then_some(at);
    // SAFETY: the caller guarantees that `bytes` is valid for `len` bytes.
    unsafe { put(fd, bytes, len, known, |len| libc::syscall(libc::SYS_pwrite64, fd, bytes, len, at)) }
}

/// # Safety
/// `bytes` must be valid for reads of `len` bytes.
unsafe fn put(
    fd: c_int,
    bytes: *const c_void,
    len: size_t,
    at: Option<i64>,
    system_call: impl FnOnce(size_t) -> c_long,
) -> ssize_t {
    let allowed = match at.and_then(|_| with(|recorder| recorder.before_write(fd, len))) {
        Some(Err(errno)) => return fail_with(errno) as ssize_t,
        Some(Ok(allowed)) => allowed,
        None => len,
    };
    let written = system_call(allowed);
    if let (Some(at), Ok(count)) = (at, usize::try_from(written)) {
        // SAFETY: the caller guarantees that `bytes` is valid for `len` bytes, and `count` is at most `len`.
        let bytes = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), count) };
        with(|recorder| recorder.after_write(fd, at.unsigned_abs(), bytes));
    }
    ssize_t::try_from(written).unwrap_or(-1)
}

/// # Safety
/// The requirements of fsync(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    match with(|recorder| recorder.on_sync(fd)) {
        Some(Err(errno)) => fail_with(errno),
        _ => 0,
    }
}

/// # Safety
/// The requirements of fdatasync(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    // SAFETY: the caller's argument is forwarded unchanged.
    unsafe { fsync(fd) }
}

/// # Safety
/// The requirements of ftruncate(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate64(fd: c_int, len: off64_t) -> c_int {
    // SAFETY: the caller's arguments are forwarded unchanged.
    let result = narrow(unsafe { libc::syscall(libc::SYS_ftruncate, fd, len) });
    if result == 0 {
        with(|recorder| recorder.after_truncate(fd, len.unsigned_abs()));
    }
    result
}

fn record_change(call: Call, system_call: impl FnOnce() -> c_long) -> c_int {
    if let Some(Err(errno)) = with(|recorder| recorder.before_change(&call)) {
        return fail_with(errno);
    }
    let result = narrow(system_call());
    if result == 0 {
        with(|recorder| recorder.after_change(&call));
    }
    result
}

/// # Safety
/// The requirements of rename(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller guarantees that both paths are valid C strings.
    let call = unsafe { Call::Rename(path_of(from), path_of(to)) };
    // SAFETY: the caller's arguments are forwarded unchanged.
    record_change(call, || unsafe { libc::syscall(libc::SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0) })
}

/// # Safety
/// The requirements of unlink(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: the caller guarantees that `path` is a valid C string.
    unsafe { unlinkat(AT_FDCWD, path, 0) }
}

/// # Safety
/// The requirements of rmdir(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn rmdir(path: *const c_char) -> c_int {
    // SAFETY: the caller guarantees that `path` is a valid C string.
    unsafe { unlinkat(AT_FDCWD, path, AT_REMOVEDIR) }
}

/// # Safety
/// The requirements of unlinkat(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unlinkat(dir: c_int, path: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the caller guarantees that `path` is a valid C string.
    let call = Call::Remove(dir, unsafe { path_of(path) });
    // SAFETY: the caller's arguments are forwarded unchanged.
    record_change(call, || unsafe { libc::syscall(libc::SYS_unlinkat, dir, path, flags) })
}

/// # Safety
/// The requirements of mkdir(2) apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mkdir(path: *const c_char, mode: c_uint) -> c_int {
    // SAFETY: the caller guarantees that `path` is a valid C string.
    let call = Call::MakeDir(unsafe { path_of(path) });
    // SAFETY: the caller's arguments are forwarded unchanged.
    record_change(call, || unsafe { libc::syscall(libc::SYS_mkdirat, AT_FDCWD, path, mode) })
}

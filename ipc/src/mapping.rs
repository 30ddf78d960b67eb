//! Shared memory backed by sealed memfds. This is the only module that accesses mapped bytes directly.
//!
//! Another process may modify a mapping at any time, so this module never creates a `&[u8]` into one. Words are
//! accessed atomically. All other data is copied in or out, and callers work with the copy. The seal against shrinking
//! ensures that in-bounds accesses do not fault.
//!
//! **The tolerated race.** A copy may race with a write by another process. Rust defines this as a data race and gives
//! no guarantees. The code relies on the actual behaviour of compilers and hardware: the copy happens exactly once and
//! yields old, new or mixed bytes. Callers use those bytes only after validating them against both an atomic position
//! or sequence number and a CRC. Words in a read-only mapping must be read with [`Mapping::load`], because no other
//! atomic access is defined on read-only pages.
//!
//! Apart from tests, the crate's only other unsafe code claims inherited descriptors, in `inherit`, `file_broker` and
//! `testing`.

use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering, compiler_fence, fence};

/// Creates a zero-filled memfd of length `bytes` and seals it against resizing.
pub(crate) fn sealed_memfd(name: &std::ffi::CStr, bytes: u64) -> io::Result<OwnedFd> {
    let fd = memfd_create(name, MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?;
    let file = File::from(fd);
    file.set_len(bytes)?;
    let fd = OwnedFd::from(file);
    let seals =
        nix::fcntl::SealFlag::F_SEAL_SHRINK | nix::fcntl::SealFlag::F_SEAL_GROW | nix::fcntl::SealFlag::F_SEAL_SEAL;
    nix::fcntl::fcntl(&fd, nix::fcntl::FcntlArg::F_ADD_SEALS(seals))?;
    Ok(fd)
}

/// Creates an immutable memfd with the given content.
pub(crate) fn frozen_memfd(name: &std::ffi::CStr, content: &[u8]) -> io::Result<OwnedFd> {
    use nix::fcntl::SealFlag;
    let mut file = File::from(memfd_create(name, MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
    file.write_all(content)?;
    let seals = SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SEAL;
    nix::fcntl::fcntl(&file, nix::fcntl::FcntlArg::F_ADD_SEALS(seals))?;
    Ok(file.into())
}

/// Reopens a memfd as a descriptor that cannot be mapped for writing (BOARD-1).
///
/// The result is a new, read-only open file description, so `mmap` and `mprotect` deny write access. A seal against
/// future writes would not work, because the owner of a status page maps it again after each restart. This protects
/// only against accidents: malicious code running as the same user could reopen the file through /proc.
pub(crate) fn read_only(fd: &OwnedFd) -> io::Result<OwnedFd> {
    let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
    Ok(File::open(path)?.into())
}

/// A shared mapping of a whole memfd.
pub(crate) struct Mapping {
    base: NonNull<u8>,
    len: usize,
    writable: bool,
}

// SAFETY: the mapping is plain memory that stays mapped until drop; all access goes through atomics and raw copies.
unsafe impl Send for Mapping {}
// SAFETY: the memory stays mapped until drop. Concurrent access is either atomic or the tolerated race described in the
// module documentation.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps `len` bytes of `fd`.
    ///
    /// # Errors
    /// Returns an error if the file's size is not `len`, or if it is not sealed against shrinking or cannot be mapped.
    pub(crate) fn new(fd: impl AsFd, len: usize, writable: bool) -> io::Result<Mapping> {
        let file = File::from(fd.as_fd().try_clone_to_owned()?);
        let size = file.metadata()?.len();
        if size != len as u64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("shared memory has {size} bytes, expected {len}"),
            ));
        }
        // Without the seal, another process could shrink the file and turn our reads into SIGBUS.
        let seals = nix::fcntl::fcntl(&file, nix::fcntl::FcntlArg::F_GET_SEALS)?;
        if seals & nix::fcntl::SealFlag::F_SEAL_SHRINK.bits() == 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "shared memory is not sealed"));
        }
        let prot = if writable { libc::PROT_READ | libc::PROT_WRITE } else { libc::PROT_READ };
        // SAFETY: the kernel chooses the address, so the new mapping overlaps no existing one. The result is checked
        // below.
        let base = unsafe { libc::mmap(std::ptr::null_mut(), len, prot, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mmap returned null"))?;
        Ok(Mapping { base, len, writable })
    }

    /// Excludes the mapping from core dumps.
    ///
    /// A dump touches every page and would allocate the full capacity of the rings, on a machine that may have just run
    /// out of memory. A record that crashed a consumer is still in the dump, because it was first copied to the heap.
    /// This only saves memory, so errors are ignored.
    pub(crate) fn exclude_from_core_dumps(&self) {
        // SAFETY: this is exactly the range that `new` mapped, and the advice does not change its contents.
        unsafe { libc::madvise(self.base.as_ptr().cast(), self.len, libc::MADV_DONTDUMP) };
    }

    fn check(&self, offset: usize, len: usize) {
        assert!(
            offset.checked_add(len).is_some_and(|end| end <= self.len),
            "shared memory access out of bounds: {offset}+{len} of {}",
            self.len
        );
    }

    /// Returns the 64-bit word at `offset`.
    ///
    /// # Panics
    /// Panics if `offset` is misaligned or out of bounds.
    pub(crate) fn word(&self, offset: usize) -> &AtomicU64 {
        self.check(offset, 8);
        assert!(offset.is_multiple_of(8));
        // SAFETY: the word is in bounds and aligned (checked above; the base is page-aligned) and stays mapped until
        // `self` is dropped. A correct process accesses it only atomically. For faulty processes, see the tolerated
        // race.
        unsafe { AtomicU64::from_ptr(self.base.as_ptr().add(offset).cast()) }
    }

    /// Loads the 64-bit word at `offset` with Acquire semantics.
    ///
    /// This uses a Relaxed load followed by an Acquire fence, because small Relaxed loads are the only atomic accesses
    /// that are defined on read-only mappings.
    ///
    /// # Panics
    /// Panics if `offset` is misaligned or out of bounds.
    pub(crate) fn load(&self, offset: usize) -> u64 {
        let value = self.word(offset).load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        value
    }

    /// Returns the 32-bit word at `offset`.
    ///
    /// # Panics
    /// Panics if `offset` is misaligned or out of bounds.
    pub(crate) fn word32(&self, offset: usize) -> &AtomicU32 {
        self.check(offset, 4);
        assert!(offset.is_multiple_of(4));
        // SAFETY: the word is in bounds and aligned (checked above). The rest of the argument in `word` applies
        // unchanged.
        unsafe { AtomicU32::from_ptr(self.base.as_ptr().add(offset).cast()) }
    }

    /// Copies `bytes` into the mapping.
    ///
    /// # Panics
    /// Panics if the range is out of bounds or the mapping is read-only.
    #[inline]
    pub(crate) fn write(&self, offset: usize, bytes: &[u8]) {
        self.check(offset, bytes.len());
        assert!(self.writable, "BOARD-1: write to read-only shared memory");
        // SAFETY: the destination is in bounds and writable (checked above). `bytes` is private memory and cannot
        // overlap the shared mapping. A concurrent read is the tolerated race.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.base.as_ptr().add(offset), bytes.len());
        }
    }

    /// Returns the whole pages within a range to the kernel. They then read as zeros and use no memory until they are
    /// written again. This only saves memory, so errors are ignored.
    ///
    /// # Panics
    /// Panics if the range is out of bounds or the mapping is read-only.
    pub(crate) fn free_pages(&self, offset: usize, len: usize) {
        self.check(offset, len);
        assert!(self.writable, "BOARD-1: write to read-only shared memory");
        // Align to the system page size, which may exceed the ring's. Otherwise the kernel would round the length up
        // and discard live data.
        let page = page_bytes();
        let (from, to) = (offset.next_multiple_of(page), (offset + len) / page * page);
        if from >= to {
            return;
        }
        // SAFETY: the range is in bounds and writable (checked above), and it covers whole pages because the base is
        // page-aligned. For every process, the effect is that of writing zeros; see `write`.
        unsafe { libc::madvise(self.base.as_ptr().add(from).cast(), to - from, libc::MADV_REMOVE) };
    }

    /// Copies bytes out of the mapping. A concurrent write by another process can tear them, so callers must validate
    /// the copy.
    ///
    /// # Panics
    /// Panics if the range is out of bounds.
    #[inline]
    pub(crate) fn read(&self, offset: usize, bytes: &mut [u8]) {
        self.check(offset, bytes.len());
        // SAFETY: the source is in bounds (checked above). `bytes` is private memory and cannot overlap the shared
        // mapping. A concurrent write is the tolerated race.
        unsafe {
            std::ptr::copy_nonoverlapping(self.base.as_ptr().add(offset), bytes.as_mut_ptr(), bytes.len());
        }
        // The caller must validate and use the same copy, so prevent the compiler from reading the source again later.
        compiler_fence(Ordering::SeqCst);
    }

    /// Like [`Mapping::read`], but appends to a vector without zeroing the new space first.
    ///
    /// # Panics
    /// Panics if the range is out of bounds.
    pub(crate) fn append_to(&self, bytes: &mut Vec<u8>, offset: usize, len: usize) {
        self.check(offset, len);
        bytes.reserve(len);
        let end = bytes.len();
        // SAFETY: the source is in bounds (checked above). `reserve` guarantees capacity for `len` bytes starting at
        // `end`. That memory is private, cannot overlap the shared mapping and is initialised before `set_len`. A
        // concurrent write is the tolerated race.
        unsafe {
            std::ptr::copy_nonoverlapping(self.base.as_ptr().add(offset), bytes.as_mut_ptr().add(end), len);
            bytes.set_len(end + len);
        }
        // As in `read`, prevent the compiler from reading the source again later.
        compiler_fence(Ordering::SeqCst);
    }
}

/// Returns the system page size in bytes.
fn page_bytes() -> usize {
    static BYTES: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    *BYTES.get_or_init(|| {
        let bytes = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)
            .ok()
            .flatten()
            .and_then(|bytes| usize::try_from(bytes).ok());
        bytes.expect("sysconf should report the page size")
    })
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is exactly the range that `new` mapped, and no reference into it outlives `self`.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.len) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kernel's `VmFlags` for the mapping that starts at `base`.
    fn flags(base: usize) -> String {
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let start = format!("{base:x}-");
        let mut lines = maps.lines().skip_while(|line| !line.starts_with(&start));
        let flags = lines.find_map(|line| line.strip_prefix("VmFlags:"));
        flags.expect("the mapping should be listed in smaps").to_owned()
    }

    #[test]
    fn excluded_memory_is_marked_for_the_kernel() {
        let fd = sealed_memfd(c"test", 1 << 16).unwrap();
        let map = Mapping::new(&fd, 1 << 16, true).unwrap();
        let base = map.base.as_ptr().addr();
        assert!(!flags(base).contains(" dd"));
        map.exclude_from_core_dumps();
        assert!(flags(base).contains(" dd"), "{}", flags(base));
    }

    #[test]
    fn a_word_is_loaded_from_a_read_only_mapping() {
        let fd = sealed_memfd(c"test", 4096).unwrap();
        let map = Mapping::new(&fd, 4096, true).unwrap();
        map.word(64).store(7, Ordering::Release);
        let fd = read_only(&fd).unwrap();
        assert_eq!(Mapping::new(&fd, 4096, false).unwrap().load(64), 7);
    }
}

//! A TUN interface in a node's namespace, through which this process reads the node's outgoing peer packets and writes
//! its incoming ones.

use super::namespace::Namespace;
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};
use std::fs::{File, OpenOptions};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

const NAME: &str = "peers";
/// The interface's MTU. It is large because the switch forwards one packet at a time.
pub(super) const MTU: usize = 9000;

/// `struct ifreq` as TUNSETIFF reads it: a name, flags, and padding for the rest of the union.
#[repr(C)]
struct Request {
    name: [u8; 16],
    flags: i16,
    rest: [u8; 22],
}
const IFF_TUN: i16 = 0x0001;
const IFF_NO_PI: i16 = 0x1000;
const TUNSETIFF: libc::Ioctl = 0x4004_54ca;

/// Creates the interface `peers` with `addr`/24. Each read or write of the file is one packet, and never blocks.
pub(super) fn open(namespace: &Namespace, addr: Ipv4Addr) -> io::Result<File> {
    let inside = File::open(namespace.path())?;
    // The interface is created in the namespace of the thread that opens the device.
    let tun = std::thread::spawn(move || {
        setns(inside, CloneFlags::CLONE_NEWNET)?;
        let device =
            OpenOptions::new().read(true).write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open("/dev/net/tun")?;
        let mut request = Request { name: [0; 16], flags: IFF_TUN | IFF_NO_PI, rest: [0; 22] };
        request.name[..NAME.len()].copy_from_slice(NAME.as_bytes());
        // SAFETY: TUNSETIFF reads and writes one 40-byte ifreq and does not retain the pointer. `request` has that
        // layout.
        let result = unsafe { libc::ioctl(device.as_raw_fd(), TUNSETIFF, &mut request) };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(device)
    })
    .join()
    .expect("the thread does not panic")?;
    let net = format!("{addr}/24");
    namespace.ip(&["addr", "add", &net, "dev", NAME])?;
    let mtu = MTU.to_string();
    namespace.ip(&["link", "set", NAME, "mtu", &mtu, "txqueuelen", "4000", "up"])?;
    Ok(tun)
}

const _: () = assert!(size_of::<Request>() == 40);

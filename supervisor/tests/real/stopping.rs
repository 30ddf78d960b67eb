//! Tests node shutdown.

use crate::harness::{Node, Setup, send};
use mareedb_ipc::{ExitCode, Role};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::os::fd::{AsFd, FromRawFd, OwnedFd};

/// Asserts that consensusd and gatewayd receive a handover request. They may report it in either order.
fn assert_handover_requested(node: &Node) {
    let mut events = [node.event(), node.event()];
    events.sort();
    for (event, role) in events.iter().zip(["consensusd", "gatewayd"]) {
        assert!(event.starts_with(&format!("handover {role} ")), "{event}");
    }
}

fn assert_terminated_in_order(node: &Node) {
    assert_handover_requested(node);
    for role in ["gatewayd", "consensusd", "storaged"] {
        let event = node.event();
        assert!(event.starts_with(&format!("term {role} ")), "{event}");
    }
}

#[test]
fn daemons_stop_in_order_from_gateway_to_storage() {
    let mut node = Setup::new().start();
    node.all_started();
    node.wait_until_serving();
    node.signal_supervisor(Signal::SIGTERM);
    assert_terminated_in_order(&node);
    assert_eq!(node.exit_code(), Some(0));
}

/// STO-FAULT
#[test]
fn a_disk_fault_in_the_last_flush_is_the_nodes_exit_code() {
    let mut node = Setup::new().script(Role::Storage, "stop-with 83\nserve").start();
    node.all_started();
    node.wait_until_serving();
    node.signal_supervisor(Signal::SIGTERM);
    assert_terminated_in_order(&node);
    let code = i32::from(ExitCode::DiskFault.code());
    assert_eq!(node.exit_code(), Some(code));
}

/// On Ctrl-C, a terminal sends SIGINT to the whole foreground process group.
#[test]
fn ctrl_c_reaches_the_supervisor_alone() {
    let mut node = Setup::new().start();
    node.all_started();
    node.wait_until_serving();
    let group = Pid::from_raw(i32::try_from(node.supervisor.id()).unwrap());
    killpg(group, Signal::SIGINT).unwrap();
    assert_terminated_in_order(&node);
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_daemon_that_does_not_stop_is_killed_after_its_share() {
    let mut setup = Setup::new().script(Role::Gateway, "ignore-sigterm\nserve");
    // The handover gets a tenth of this limit, which must be enough on a busy machine.
    setup.config.server.stop_limit_ms = 10_000;
    let mut node = setup.start();
    node.all_started();
    node.wait_until_serving();
    node.signal_supervisor(Signal::SIGTERM);
    // gatewayd also receives SIGTERM, but ignores it.
    assert_terminated_in_order(&node);
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_second_stop_request_skips_the_timeout() {
    let mut setup = Setup::new().script(Role::Gateway, "ignore-sigterm\nserve");
    // The timeout is so long that the test would fail if the shutdown waited for it.
    setup.config.server.stop_limit_ms = 3_600_000;
    let mut node = setup.start();
    node.all_started();
    node.wait_until_serving();
    node.signal_supervisor(Signal::SIGINT);
    assert_handover_requested(&node);
    assert!(node.event().starts_with("term gatewayd "));
    node.signal_supervisor(Signal::SIGINT);
    assert_eq!(node.exit_code(), Some(0));
}

/// SUP-2: A daemon never outlives its supervisor, even if it is suspended by SIGSTOP.
#[test]
fn daemons_die_with_their_supervisor() {
    let mut node = Setup::new().start();
    let starts = node.all_started();
    let pidfds: Vec<OwnedFd> = starts.iter().map(|start| pidfd(start.pid)).collect();
    send(starts[0].pid, Signal::SIGSTOP);
    node.supervisor.kill().unwrap();
    node.supervisor.wait().unwrap();
    for (pidfd, start) in pidfds.iter().zip(&starts) {
        let mut fds = [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
        let count = poll(&mut fds, PollTimeout::from(30_000u16)).unwrap();
        assert_eq!(count, 1, "SUP-2: {} outlived its supervisor", start.role);
    }
}

fn pidfd(pid: u32) -> OwnedFd {
    // SAFETY: The system call takes no pointers. The process is alive, so its pid has not been reused.
    let fd = unsafe { nix::libc::syscall(nix::libc::SYS_pidfd_open, pid, 0u32) };
    let fd = i32::try_from(fd).unwrap();
    assert!(fd >= 0, "{}", std::io::Error::last_os_error());
    // SAFETY: The kernel has just returned this descriptor, so it has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

//! Measures a node's load as the utilisation of its busiest resource.

use crate::daemons::StatusPages;
use crate::router::Router;
use mareedb_ipc::{Cell, DaemonStatus, LinkUsage, Role};

/// A resource that can be the bottleneck. The discriminants are the values of `Sample.load_part`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Resource {
    Gateway = 1,
    Consensus = 2,
    Storage = 3,
    Cpu = 4,
    RequestSlots = 5,
    Ring = 6,
}

/// Returns the display text for a `Sample.load_part` value.
pub(crate) fn resource_text(resource: u32, node: &str) -> String {
    match resource {
        1 => format!("gatewayd on {node}"),
        2 => format!("consensusd on {node}"),
        3 => format!("storaged on {node}"),
        4 => format!("CPU on {node}"),
        5 => format!("request slots on {node}"),
        6 => format!("an IPC ring on {node}"),
        _ => node.to_owned(),
    }
}

/// Measures the host's CPU utilisation between consecutive readings.
#[derive(Debug, Default)]
pub(crate) struct CpuMeter {
    /// Total and idle jiffies at the previous reading.
    before: Option<(u64, u64)>,
}

impl CpuMeter {
    /// Returns the CPU utilisation since the previous call in thousandths, or 0 on the first call.
    fn busy(&mut self) -> u32 {
        let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        self.busy_from_stat(&text)
    }

    fn busy_from_stat(&mut self, stat: &str) -> u32 {
        let line = stat.lines().next().unwrap_or_default();
        let numbers: Vec<u64> = line
            .split_whitespace()
            .skip(1)
            // Skip guest time, which is already included in user time.
            .take(8)
            .filter_map(|number| number.parse().ok())
            .collect();
        let now = (numbers.iter().sum(), numbers.iter().skip(3).take(2).sum::<u64>());
        let before = self.before.replace(now);
        let Some((all, idle)) = before else { return 0 };
        permille((now.0 - all.min(now.0)).saturating_sub(now.1 - idle.min(now.1)), now.0 - all.min(now.0))
    }
}

/// Returns `part / whole` in thousandths, capped at 1,000.
fn permille(part: u64, whole: u64) -> u32 {
    let share = part.saturating_mul(1_000).checked_div(whole).unwrap_or(0);
    u32::try_from(share.min(1_000)).unwrap_or(1_000)
}

/// Returns the highest utilisation on this node in thousandths, and the resource that has it.
pub(crate) fn busiest(router: &Router, status_pages: &StatusPages, cpu: &mut CpuMeter) -> (u32, Resource) {
    let daemon = |role: Role, resource: Resource| {
        let status: Option<DaemonStatus> = status_pages.supervisor.read(Cell::Daemon(role));
        (status.map_or(0, |status| status.busiest_thread), resource)
    };
    let (in_use, limit) = router.admission.usage();
    let links: Vec<LinkUsage> = status_pages.supervisor.read(Cell::Links).unwrap_or_default();
    let rings = links.iter().map(|link| permille(link.used, link.capacity));
    let parts = [
        daemon(Role::Gateway, Resource::Gateway),
        daemon(Role::Consensus, Resource::Consensus),
        daemon(Role::Storage, Resource::Storage),
        (cpu.busy(), Resource::Cpu),
        (permille(in_use as u64, limit as u64), Resource::RequestSlots),
        (rings.max().unwrap_or(0), Resource::Ring),
    ];
    let busiest = parts.into_iter().max_by_key(|(share, _)| *share);
    busiest.unwrap_or((0, Resource::Cpu))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_busy_when_they_are_not_idle() {
        let mut cpu = CpuMeter::default();
        let line =
            |user: u64, idle: u64, waiting: u64| format!("cpu  {user} 0 10 {idle} {waiting} 0 0 0 5 0\ncpu0 1 2 3\n");
        assert_eq!(cpu.busy_from_stat(&line(100, 100, 0)), 0);
        assert_eq!(cpu.busy_from_stat(&line(130, 160, 10)), 300);
        assert_eq!(cpu.busy_from_stat(""), 0);
    }
}

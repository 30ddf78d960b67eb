//! Faults in the network between the nodes.

use super::ActiveFault;
use crate::fault::Action;
use mareedb_testbed::net::{Link, Switch};
use std::time::{Duration, Instant};

impl ActiveFault<'_> {
    /// Injects a network fault.
    pub(super) async fn inject_network_fault(&mut self, switch: &Switch, action: Action) -> Option<u64> {
        let count = self.cluster.count();
        if count < 2 {
            return None;
        }
        let at = self.node;
        // With three replicas on five nodes, each side can have the majority of some groups.
        let may_divide_groups = self.cluster.has_partitions && count > 4;
        match action {
            Action::Halves => {
                // Isolate a minority that includes the target node.
                let size = 1 + self.random.below((count as u64 - 1) / 2);
                let size = usize::try_from(size).expect("a node count fits in usize");
                let inside: Vec<usize> = (0..size).map(|step| (at + step) % count).collect();
                let victims = self.isolate(switch, &inside).await;
                if size > 1 && may_divide_groups { Some(u64::MAX) } else { victims }
            }
            Action::IsolateLeader => self.isolate(switch, &[self.cluster.leader()]).await,
            Action::OneWay => {
                // Drop the packets to either one peer or all peers.
                let deaf: Vec<usize> = if self.random.percent(50) {
                    vec![(at + 1) % count]
                } else {
                    (0..count).filter(|other| *other != at).collect()
                };
                let links: Vec<(usize, usize)> = deaf.iter().map(|other| (at, *other)).collect();
                let bits = deaf.iter().fold(0, |bits, at| bits | Self::node_bit(*at));
                let victims = Self::node_bit(at) | if deaf.len() == 1 { bits } else { 0 };
                self.change_links(switch, &links, |link| link.cut = true, |link| link.cut = false).await;
                Some(victims)
            }
            Action::CutLink => self.cut_link(switch).await,
            Action::Bridge => {
                let half = (count - 1) / 2;
                let side = |step: usize| (at + 1 + step) % count;
                let mut links = Vec::new();
                for one in 0..half {
                    for other in half..count - 1 {
                        links.push((side(one), side(other)));
                        links.push((side(other), side(one)));
                    }
                }
                self.change_links(switch, &links, |link| link.cut = true, |link| link.cut = false).await;
                Some(if may_divide_groups { u64::MAX } else { !Self::node_bit(at) })
            }
            Action::Flap => {
                let end = Instant::now() + self.duration;
                let links = links_between(&[at], count);
                while Instant::now() < end {
                    for cut in [true, false] {
                        for (from, to) in &links {
                            switch.change(*from, *to, |link| link.cut = cut);
                        }
                        let pause = Duration::from_millis(self.random.between((30, 500)));
                        tokio::time::sleep(pause).await;
                    }
                }
                Some(Self::node_bit(at))
            }
            Action::Delay => {
                let delay = Duration::from_millis(self.random.between((2, 120)));
                let jitter = delay.mul_f64(self.random.below(100) as f64 / 100.0);
                let begin = |link: &mut Link| {
                    link.delay = delay;
                    link.jitter = jitter;
                };
                let end = |link: &mut Link| {
                    link.delay = Duration::ZERO;
                    link.jitter = Duration::ZERO;
                };
                self.change_node(switch, begin, end).await
            }
            Action::Slow => {
                let rate = self.random.between((20_000, 300_000));
                self.change_node(switch, |link| link.bytes_per_s = rate, |link| link.bytes_per_s = 0).await
            }
            Action::Loss => {
                let lost = u32::try_from(self.random.between((10, 400))).expect("the loss rate is below 1000");
                self.change_node(switch, |link| link.loss_permille = lost, |link| link.loss_permille = 0).await
            }
            Action::Reset => self.change_node(switch, |link| link.reset = true, |link| link.reset = false).await,
            Action::Refuse => {
                // Also reset open connections, so that the peers try to reconnect.
                let begin = |link: &mut Link| {
                    link.refuse = true;
                    link.reset = true;
                };
                let end = |link: &mut Link| {
                    link.refuse = false;
                    link.reset = false;
                };
                self.change_node(switch, begin, end).await
            }
            Action::DeafLeader => {
                let leader = self.cluster.leader();
                let others = (0..count).filter(|other| *other != leader);
                let links: Vec<(usize, usize)> = others.map(|other| (other, leader)).collect();
                let (begin, end) =
                    (|link: &mut Link| link.drop_initiated = true, |link: &mut Link| link.drop_initiated = false);
                self.change_links(switch, &links, begin, end).await;
                Some(Self::node_bit(leader))
            }
            Action::Wan => {
                // Simulate at most 10 Mbit/s and a round-trip time of up to 100 ms.
                let rate = self.random.between((600_000, 1_250_000));
                let delay = Duration::from_millis(self.random.between((5, 50)));
                let all: Vec<usize> = (0..count).collect();
                let links: Vec<(usize, usize)> = all
                    .iter()
                    .flat_map(|from| all.iter().map(move |to| (*from, *to)))
                    .filter(|(from, to)| from != to)
                    .collect();
                let begin = |link: &mut Link| {
                    link.bytes_per_s = rate;
                    link.delay = delay;
                };
                let end = |link: &mut Link| {
                    link.bytes_per_s = 0;
                    link.delay = Duration::ZERO;
                };
                self.change_links(switch, &links, begin, end).await;
                Some(0)
            }
            _ => unreachable!("{action:?} is not a network fault"),
        }
    }

    /// Cuts the link between the target and the meta group's leader, or another node if the target is that leader.
    async fn cut_link(&self, switch: &Switch) -> Option<u64> {
        let (at, names) = (self.node, self.cluster.names());
        let status = self.cluster.get_json(at, "/v1/cluster").await.unwrap_or_default();
        let leader = names.iter().position(|name| status["leader"] == **name);
        let other = leader.filter(|leader| *leader != at).unwrap_or((at + 1) % names.len());
        self.change_links(switch, &[(at, other), (other, at)], |link| link.cut = true, |link| link.cut = false).await;
        Some(Self::node_bit(at) | Self::node_bit(other))
    }

    /// Isolates the nodes in `inside` from the others.
    async fn isolate(&self, switch: &Switch, inside: &[usize]) -> Option<u64> {
        let links = links_between(inside, self.cluster.count());
        self.change_links(switch, &links, |link| link.cut = true, |link| link.cut = false).await;
        Some(inside.iter().fold(0, |bits, at| bits | Self::node_bit(*at)))
    }

    /// Changes all links of the target node, in both directions, for the duration of the fault.
    async fn change_node(&self, switch: &Switch, apply: impl Fn(&mut Link), undo: impl Fn(&mut Link)) -> Option<u64> {
        let links = links_between(&[self.node], self.cluster.count());
        self.change_links(switch, &links, apply, undo).await;
        Some(Self::node_bit(self.node))
    }

    /// Calls `apply` on the links, and `undo` when the fault is over.
    async fn change_links(
        &self,
        switch: &Switch,
        links: &[(usize, usize)],
        apply: impl Fn(&mut Link),
        undo: impl Fn(&mut Link),
    ) {
        for (from, to) in links {
            switch.change(*from, *to, &apply);
        }
        self.wait_for_end().await;
        for (from, to) in links {
            switch.change(*from, *to, &undo);
        }
    }
}

/// Returns all links between the nodes in `inside` and the others, in both directions.
fn links_between(inside: &[usize], count: usize) -> Vec<(usize, usize)> {
    let mut links = Vec::new();
    for at in inside {
        for other in (0..count).filter(|other| !inside.contains(other)) {
            links.push((*at, other));
            links.push((other, *at));
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_within_each_side_are_not_cut() {
        let links = links_between(&[0, 3], 5);
        assert_eq!(links.len(), 2 * 2 * 3);
        assert!(!links.contains(&(0, 3)) && !links.contains(&(1, 2)));
        assert!(links.contains(&(0, 1)) && links.contains(&(4, 3)));
    }
}

//! The keys and values of a large Kubernetes cluster.

use crate::system::bulk::{scattered, scattered_key};
use bytes::Bytes;
use std::sync::LazyLock;

const NAMESPACES: u64 = 100;
pub(crate) const PODS: Kind = Kind { name: "pods", value_bytes: 7_000 };
/// These stand for all objects that are too small for Maree-DB's value files.
pub(crate) const CONFIG_MAPS: Kind = Kind { name: "configmaps", value_bytes: 2_000 };
pub(crate) const EVENTS: Kind = Kind { name: "events", value_bytes: 600 };
/// A node lease is an ordinary object that its kubelet rewrites. It has no etcd lease.
pub(crate) const NODE_LEASES: Kind = Kind { name: "leases", value_bytes: 500 };

/// Values are slices of this incompressible buffer, so generating them costs nothing.
static NOISE: LazyLock<Bytes> = LazyLock::new(|| scattered(0, 4 << 20).1);

/// A type of object.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    name: &'static str,
    value_bytes: usize,
}

impl Kind {
    pub(crate) fn prefix(self) -> String {
        format!("/registry/{}/", self.name)
    }

    pub(crate) fn namespace(self, number: u64) -> String {
        format!("/registry/{}/namespace-{number:02}/", self.name)
    }

    /// Returns the key and value of a write. Consecutive writes cycle through `count` objects with unordered keys.
    pub(crate) fn pair(self, write: u64, count: u64) -> (String, Bytes) {
        let number = write % count;
        let start = usize::try_from(write * 104_729).unwrap_or_default() % (NOISE.len() - self.value_bytes);
        (self.namespace(number % NAMESPACES) + &scattered_key(number), NOISE.slice(start..start + self.value_bytes))
    }

    /// Returns the size of one key and its value.
    pub(crate) fn object_bytes(self) -> u64 {
        (self.pair(0, 1).0.len() + self.value_bytes) as u64
    }
}

/// The numbers of objects.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub pods: u64,
    pub config_maps: u64,
    pub events: u64,
    pub node_leases: u64,
    /// The versions of all node leases together.
    pub lease_versions: u64,
    /// The number of namespaces whose pods and ConfigMaps are deleted before the Compact.
    pub deleted_namespaces: u64,
}

impl Sizes {
    pub(crate) fn of(pods: u64) -> Sizes {
        Sizes {
            pods,
            config_maps: pods * 2 / 3,
            events: pods / 10,
            node_leases: (pods / 3).min(5_000),
            lease_versions: pods,
            deleted_namespaces: 70,
        }
    }

    /// Returns a data set that consists almost entirely of pods, and stays large after the deletion.
    pub(crate) fn large(pods: u64) -> Sizes {
        Sizes { pods, deleted_namespaces: 5, ..Sizes::of(pods.min(15_000)) }
    }

    /// Returns the total size of the current keys and values.
    pub(crate) fn bytes(self) -> u64 {
        [(PODS, self.pods), (CONFIG_MAPS, self.config_maps), (EVENTS, self.events), (NODE_LEASES, self.node_leases)]
            .iter()
            .map(|(kind, count)| kind.object_bytes() * count)
            .sum()
    }
}

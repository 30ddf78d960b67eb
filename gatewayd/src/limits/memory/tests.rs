use super::*;
use futures::FutureExt;
use mareedb_config::Config;
use std::iter::from_fn;

const ALL: [Class; CLASSES] = [
    Class::Connections,
    Class::Calls,
    Class::Requests,
    Class::Responses,
    Class::Events,
    Class::Sorts,
    Class::Frames,
    Class::Pages,
];

impl Budget {
    /// Creates a budget in which every class has `size` bytes, of which a connection may use a quarter.
    pub(crate) fn of_size(size: usize) -> Arc<Budget> {
        let quota = sizes::Quota { min: size, max: size, weight: FULL, per_connection: size / 4 };
        Budget::new(Sizes { quotas: [quota; CLASSES], ..Sizes::of(&Config::default()) })
    }

    /// Creates the budget of a node with this much memory.
    pub(crate) fn of_node(memory_bytes: u64) -> Arc<Budget> {
        let mut config = Config::default();
        config.limits.memory_bytes = memory_bytes;
        Budget::new(Sizes::of(&config))
    }

    /// Reserves `bytes` even if they do not fit.
    pub(crate) fn reserve_anyway(self: &Arc<Self>, class: Class, bytes: usize) -> Reservation {
        let reservation = self.empty(class);
        reservation.resize(bytes);
        reservation
    }

    /// Reserves `level` of the largest size of a class.
    pub(crate) fn fill(self: &Arc<Self>, class: Class, level: Level) -> Reservation {
        self.reserve_anyway(class, self.max(class) * level / FULL)
    }

    pub(crate) fn has_waiters(&self, class: Class) -> bool {
        self.ledgers[class as usize].has_waiters()
    }
}

fn take_all(budget: &Arc<Budget>, class: Class) -> Vec<Reservation> {
    let step = budget.max(class) / 1_000;
    from_fn(|| budget.try_reserve(class, step, FULL)).collect()
}

#[test]
fn ram_1_the_classes_stay_within_the_budget_whichever_fills_first() {
    for memory in [512 << 20, 700 << 20, 1 << 30, 2 << 30, 64 << 30] {
        for first in 0..CLASSES {
            let budget = Budget::of_node(memory);
            let held = Vec::from_iter(ALL.iter().cycle().skip(first).take(CLASSES).map(|it| take_all(&budget, *it)));
            assert!(held.iter().all(|reservations| !reservations.is_empty()), "a class is locked out");
            let used = ALL.map(|class| budget.reserved(class) * budget.sizes.quotas[class as usize].weight / FULL);
            assert!(used.iter().sum::<usize>() <= budget.sizes.total, "RAM-1: {memory}, {first}: {used:?}");
            assert!(budget.sizes.total as u64 + (270 << 20) < memory, "the other daemons have too little");
        }
    }
}

#[tokio::test]
async fn a_waiter_gets_the_memory_that_another_class_releases() {
    let budget = Budget::of_node(512 << 20);
    let connections = take_all(&budget, Class::Connections);
    let _events = take_all(&budget, Class::Events);
    assert!(budget.reserved(Class::Events) < budget.max(Class::Events) / 2);
    let mut waiter = Box::pin(budget.reserve(Class::Events, 1 << 20, FULL));
    assert!(waiter.as_mut().now_or_never().is_none());
    drop(connections);
    timeout(Duration::from_secs(60), waiter).await.expect("the class should grow");
}

#[test]
fn only_a_node_with_2_gib_admits_the_widest_transaction_of_etcd() {
    let is_admitted = |mib: u64| Budget::of_node(mib << 20).sizes.txn_elements == sizes::ETCD_ELEMENTS_MAX;
    assert_eq!([512, 1_024, 2_048, 65_536].map(is_admitted), [false, false, true, true]);
}

//! ACCESS-5: random requests from a restricted user never return or change a key outside that user's permissions.

use super::*;
use bytes::Bytes;
use http::Method;
use mareedb_api::rest::encode_key;
use mareedb_client::{Repeat, prefix, v1};
use mareedb_history::Random;
use mareedb_testbed::tls::set_security;
use v1::op::{self, Op};

const SEED: u64 = 53;
const REQUESTS: usize = 1_500;
/// The value of every key that the user may not read, which makes a leak visible in any response. The user may read
/// `r/` and write `w/`.
const SECRET: &str = "SECRET";
/// Keys just before, within and after both prefixes.
const KEYS: [&str; 14] = ["a", "r", "r.", "r/", "r/1", "r/2", "r/3", "r0", "s", "w", "w/1", "w/2", "w0", "z"];

fn is_readable(key: &[u8]) -> bool {
    key.starts_with(b"r/") || key.starts_with(b"w/")
}

struct RequestGenerator {
    random: Random,
    /// Revisions that can be read.
    revisions: [u64; 2],
    /// The user's own lease and another user's lease.
    leases: [u64; 2],
    /// Page tokens from earlier list requests, with any range and order.
    tokens: Vec<String>,
}

impl RequestGenerator {
    /// Picks a random key. Most keys are permitted, so that many requests pass the permission check.
    fn key(&mut self) -> Bytes {
        let others = ["", "\0", "\u{10ffff}", "w/new", "r/2\0"];
        let choices: &[&'static str] = match self.random.below(4) {
            0 => &KEYS,
            1 => &others,
            _ => &["r/1", "r/2", "w/", "w/1", "w/2"],
        };
        Bytes::from_static(self.random.pick(choices).as_bytes())
    }

    fn range(&mut self) -> v1::KeyRange {
        match self.random.below(4) {
            0 => v1::KeyRange { start: self.key(), end: self.key(), ..Default::default() },
            1 => prefix(self.key()),
            _ => prefix(self.random.pick(&["r/", "w/"])),
        }
    }

    fn revision(&mut self) -> u64 {
        *self.random.pick(&[0, 0, self.revisions[0], self.revisions[1]])
    }

    fn order(&mut self) -> i32 {
        *self.random.pick(&[0, 1, 1, 2, 3])
    }

    fn lease(&mut self) -> u64 {
        *self.random.pick(&[0, 0, self.leases[0], self.leases[1]])
    }

    fn on_expiry(&mut self, lease: u64) -> Option<v1::OnExpiry> {
        (lease != 0 && self.random.percent(50)).then(|| v1::OnExpiry { key: self.key(), value: None, put_back: false })
    }

    fn list(&mut self) -> v1::RangeRequest {
        let (v1::KeyRange { start, end, prefix, .. }, at) = (self.range(), self.revision());
        let after = v1::Item { key: self.key(), create_revision: at, mod_revision: at, ..Default::default() };
        let (after, order, revision) = (self.random.percent(70).then_some(after), self.order(), self.revision());
        v1::RangeRequest {
            start,
            end,
            prefix,
            after,
            order,
            revision,
            limit: self.random.below(4),
            ..Default::default()
        }
    }

    fn op(&mut self) -> v1::Op {
        let (key, range, lease) = (self.key(), self.range(), self.lease());
        let (revision, order) = (self.revision(), self.order());
        let op = match self.random.below(7) {
            0 => Op::Put(op::Put { key, lease, on_expiry: self.on_expiry(lease), ..Default::default() }),
            1 => Op::Get(op::Get { key, revision, at_unix_ms: 0 }),
            2 => Op::Delete(op::Delete { key }),
            3 => {
                let v1::KeyRange { start, end, prefix, .. } = range;
                Op::Range(op::Range { start, end, prefix, revision, order, ..Default::default() })
            }
            4 => Op::Count(range),
            5 => Op::DeleteRange(range),
            _ => {
                let to = self.random.percent(50).then_some(key);
                Op::Take(op::Take { prefix: range.prefix.unwrap_or_default(), order, to, ..Default::default() })
            }
        };
        v1::Op { op: Some(op) }
    }

    /// Sends a random list request over REST, and returns the response if it succeeds.
    async fn rest_list(&mut self, node: &Node) -> Option<String> {
        let v1::RangeRequest { start, end, prefix, order, .. } = self.list();
        let order = ["key", "key_descending", "newest", "oldest"][usize::try_from(order).unwrap()];
        let range = match prefix {
            Some(prefix) => format!("prefix={}", encode_key(&prefix)),
            None => format!("start={}&end={}", encode_key(&start), encode_key(&end)),
        };
        let mut path = format!("/v1/kv?encoding=utf8&{range}&order={order}&limit={}", 1 + self.random.below(2) * 99);
        if !self.tokens.is_empty() && self.random.percent(60) {
            path += &format!("&page_token={}", self.random.pick(&self.tokens));
        }
        let response = node.client().request(Method::GET, &path, &[], "".into(), TIMEOUT).await.unwrap();
        let page = response.status.is_success().then(|| response.json())?;
        self.tokens.extend(page["next_page_token"].as_str().map(str::to_owned));
        Some(format!("{path}: {page}"))
    }

    /// Sends a random request. Returns its kind and, if it succeeds, the response as text.
    async fn send(&mut self, node: &Node, db: &Client) -> (u64, Option<String>) {
        let (kind, key, lease) = (self.random.below(12), self.key(), self.lease());
        macro_rules! call {
            ($service:ident . $method:ident ($request:expr)) => {{
                let request = $request;
                let call = db.connection().call(Repeat::Never, |channel, _| {
                    let request = request.clone();
                    async move { Connection::$service(channel).$method(request).await }
                });
                call.await.map(tonic::Response::into_inner)
            }};
        }
        let text = |response: &dyn std::fmt::Debug| format!("{response:?}");
        let response = match kind {
            0 | 1 => self.rest_list(node).await,
            2 | 3 => match call!(kv.range(self.list())) {
                Ok(pages) => futures::TryStreamExt::try_collect::<Vec<_>>(pages).await.ok().map(|it| text(&it)),
                Err(_) => None,
            },
            4 => call!(kv.get(v1::GetRequest { key, revision: self.revision(), ..Default::default() }))
                .ok()
                .map(|it| text(&it)),
            5 => {
                let count = call!(kv.count(self.list())).ok();
                let readable = db.count(prefix("r/")).await.unwrap().max(db.count(prefix("w/")).await.unwrap());
                count.map(|it| if it.count > readable.max(4) { SECRET.into() } else { text(&it) })
            }
            6 => call!(kv.versions(v1::VersionsRequest { key, ..Default::default() })).ok().map(|it| text(&it)),
            7 => {
                let request = v1::PutRequest { key, lease, on_expiry: self.on_expiry(lease), ..Default::default() };
                call!(kv.put(request)).ok().map(|it| text(&it))
            }
            8 => {
                let request = v1::DeleteRangeRequest { range: Some(self.range()), all: true, ..Default::default() };
                call!(kv.delete_range(request)).ok().map(|it| text(&it))
            }
            9 => {
                let compare = vec![mareedb_client::compare::absent(key)];
                let request = v1::TxnRequest {
                    compare,
                    success: vec![self.op()],
                    failure: vec![self.op()],
                    ..Default::default()
                };
                call!(kv.txn(request)).ok().map(|it| text(&it))
            }
            10 => {
                let ranges = vec![self.range(), self.range()];
                let request = v1::WatchRequest {
                    ranges,
                    from_revision: self.revisions[0],
                    previous: true,
                    progress_ms: 100,
                    ..Default::default()
                };
                match db.watch_by(request).await {
                    Ok(mut watch) => Some(text(&watch.next().await.unwrap())),
                    Err(_) => None,
                }
            }
            _ => match self.random.below(4) {
                0 => call!(locks.holders(v1::HoldersRequest { name: key, timeout_ms: 0 })).ok().map(|it| text(&it)),
                1 => call!(locks.lock(v1::LockRequest { name: key, lease, ..Default::default() }))
                    .ok()
                    .map(|it| text(&it)),
                2 => call!(leases.look(v1::LeaseRequest { lease, ..Default::default() })).ok().map(|it| text(&it)),
                _ => call!(leases.revoke(v1::LeaseRequest { lease: self.leases[1], ..Default::default() }))
                    .ok()
                    .map(|it| text(&it)),
            },
        };
        (kind, response)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_5_no_request_returns_or_changes_a_key_beyond_the_permitted_range() {
    let (testbed, superuser) = cluster_with_auth(1, "").await;
    let node = &testbed.cluster.nodes[0];
    let (security, foreign) =
        (secured_user(node, "anna", "--read r/ --write w/"), superuser.lease(TIMEOUT * 10).await.unwrap());
    let anna = client(node, security.clone());
    let own = anna.lease(TIMEOUT * 10).await.unwrap();
    let mut revisions = [0; 2];
    for revision in &mut revisions {
        for key in KEYS {
            *revision = superuser.put(key, if is_readable(key.as_bytes()) { "v" } else { SECRET }).await.unwrap();
        }
    }
    superuser.put(format!("z/{SECRET}"), SECRET).lease(&foreign).await.unwrap();
    let unwritable_keys = async || {
        let items =
            superuser.list(prefix("")).await.unwrap().items.into_iter().filter(|item| !item.key.starts_with(b"w/"));
        items.map(|item| (item.key, item.mod_revision)).collect::<Vec<_>>()
    };
    let before = unwritable_keys().await;
    set_security(node, &security);
    let mut requests =
        RequestGenerator { random: Random::new(SEED), revisions, leases: [own.id(), foreign.id()], tokens: Vec::new() };
    let mut served = std::collections::BTreeSet::new();
    for number in 0..REQUESTS {
        if number == REQUESTS / 2 {
            // From here on, a list request may span several partitions.
            run_as_root(node, "partition split r/2");
            run_as_root(node, "partition split s");
        }
        if let (kind, Some(response)) = requests.send(node, &anna).await {
            assert!(!response.contains(SECRET), "request {number} of seed {SEED}: {response}");
            served.insert(kind);
        }
    }
    own.revoke().await.unwrap();
    assert_eq!(unwritable_keys().await, before);
    assert_eq!(served.len(), 12, "some kind of request was never served: {served:?}");
}

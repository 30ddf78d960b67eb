//! Conditional updates in the form in which Kubernetes sends them to etcd.

use super::client::{Client, ETCD_RANGE, ETCD_TXN, etcd_put};
use super::workload::Workload;
use bytes::Bytes;
use mareedb_api::etcd as pb;
use pb::compare::{CompareTarget, TargetUnion};

/// The keys that one client updates, with their last known revisions. Like kube-apiserver with its watch cache, the
/// client needs no read before an update. No other client writes these keys, so a conflict is an error.
#[derive(Default)]
pub(super) struct OwnedKeys(Vec<pb::KeyValue>);

impl OwnedKeys {
    /// Updates one key of the client with this number. `choice` selects the key.
    pub(super) async fn update(
        &mut self,
        client: &mut Client,
        workload: &Workload,
        number: usize,
        choice: u64,
        value: Bytes,
    ) -> Result<(), String> {
        if self.0.is_empty() {
            self.0 = list(client, workload, number as u64).await?;
        }
        let index = usize::try_from(choice).ok().and_then(|choice| choice.checked_rem(self.0.len()));
        let pair = &mut self.0[index.ok_or("updates need at least one key per client; raise --keys")?];
        // After a failure, the revision is unknown, so the next update lists the keys again.
        update(client, pair, value).await.inspect_err(|_| self.0.clear())
    }
}

async fn list(client: &mut Client, workload: &Workload, number: u64) -> Result<Vec<pb::KeyValue>, String> {
    let share = workload.keys / workload.clients as u64;
    let [key, range_end] = [number, number + 1].map(|number| (workload.key)(number * share).into());
    let request = pb::RangeRequest { key, range_end, keys_only: true, ..Default::default() };
    Ok(client.fetch::<_, pb::RangeResponse>(ETCD_RANGE, request).await?.kvs)
}

/// Writes a key if its revision is unchanged, and reads it otherwise.
async fn update(client: &mut Client, pair: &mut pb::KeyValue, value: Bytes) -> Result<(), String> {
    let get = pb::RangeRequest { key: pair.key.clone(), ..Default::default() };
    let request = pb::TxnRequest {
        compare: vec![pb::Compare {
            key: pair.key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(pair.mod_revision)),
            ..Default::default()
        }],
        success: vec![etcd_put((pair.key.clone(), value))],
        failure: vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(get)) }],
    };
    let response: pb::TxnResponse = client.fetch(ETCD_TXN, request).await?;
    if !response.succeeded {
        return Err(format!("{} no longer has revision {}", pair.key.escape_ascii(), pair.mod_revision));
    }
    pair.mod_revision = response.header.unwrap_or_default().revision;
    Ok(())
}

//! Converts the results of steps into etcd's responses.

use bytes::Bytes;
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{Selected, StepResult, lease_of};
use pb::request_op::Request;
use pb::response_op::Response;

type Header = Option<pb::ResponseHeader>;

/// Becomes the empty element that stands for a streamed list.
pub(super) const PLACEHOLDER: Item = Item {
    key: Bytes::new(),
    value: Bytes::new(),
    create_revision: Revision(0),
    mod_revision: Revision(0),
    version: 0,
    expiry: None,
    by: String::new(),
};

pub(super) fn key_value(item: Item) -> pb::KeyValue {
    pb::KeyValue {
        lease: lease_of(&item).cast_signed(),
        create_revision: item.create_revision.0.cast_signed(),
        mod_revision: item.mod_revision.0.cast_signed(),
        version: item.version.cast_signed(),
        key: item.key,
        value: item.value,
    }
}

pub(super) fn range(header: Header, Selected { items, count, more }: Selected) -> pb::RangeResponse {
    pb::RangeResponse { header, kvs: items.into_iter().map(key_value).collect(), more, count: count.cast_signed() }
}

pub(super) fn put(header: Header, mut replaced: Selected) -> pb::PutResponse {
    pb::PutResponse { header, prev_kv: replaced.items.pop().map(key_value) }
}

pub(super) fn delete(header: Header, Selected { items, count, .. }: Selected) -> pb::DeleteRangeResponse {
    let prev_kvs = items.into_iter().map(key_value).collect();
    pb::DeleteRangeResponse { header, deleted: count.cast_signed(), prev_kvs }
}

/// Builds the response to a transaction that ended at `revision`. Returns `None` if the results do not match it.
pub(super) fn txn(
    request: &pb::TxnRequest,
    results: Vec<(usize, StepResult)>,
    revision: Revision,
) -> Option<pb::TxnResponse> {
    let mut builder = TxnBuilder { results: results.into_iter(), has_changed: false };
    let mut response = builder.txn(request)?;
    add_to_revisions(&mut response, revision.0.cast_signed() - i64::from(builder.has_changed));
    Some(response)
}

/// Each operation reports the revision as of its own end. The builder sets it relative to the start of the transaction,
/// which is known only after the last operation.
struct TxnBuilder {
    results: std::vec::IntoIter<(usize, StepResult)>,
    has_changed: bool,
}

impl TxnBuilder {
    fn txn(&mut self, request: &pb::TxnRequest) -> Option<pb::TxnResponse> {
        let (_, StepResult::If(succeeded)) = self.results.next()? else { return None };
        let branch = if succeeded { &request.success } else { &request.failure };
        let responses = branch.iter().map(|op| self.operation(op.request.as_ref()?)).collect::<Option<_>>()?;
        Some(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
    }

    fn operation(&mut self, request: &Request) -> Option<pb::ResponseOp> {
        let response = match request {
            Request::RequestRange(_) => Response::ResponseRange(self.keys(false, range)?),
            Request::RequestPut(_) => Response::ResponsePut(self.keys(true, put)?),
            Request::RequestDeleteRange(_) => Response::ResponseDeleteRange(self.keys(true, delete)?),
            Request::RequestTxn(nested) => Response::ResponseTxn(self.txn(nested)?),
        };
        Some(pb::ResponseOp { response: Some(response) })
    }

    fn keys<T>(&mut self, is_write: bool, convert: fn(Header, Selected) -> T) -> Option<T> {
        let (_, StepResult::Keys(selected)) = self.results.next()? else { return None };
        self.has_changed |= is_write && selected.count > 0;
        Some(convert(Some(pb::ResponseHeader { revision: self.has_changed.into(), ..Default::default() }), selected))
    }
}

fn add_to_revisions(txn: &mut pb::TxnResponse, start: i64) {
    for response in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match response {
            Response::ResponseRange(pb::RangeResponse { header, .. })
            | Response::ResponsePut(pb::PutResponse { header, .. })
            | Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, .. }) => {
                header.get_or_insert_default().revision += start;
            }
            Response::ResponseTxn(nested) => add_to_revisions(nested, start),
        }
    }
}

//! Checks that the protos match the public contract and that their descriptors are complete.

use mareedb_api::FILE_DESCRIPTOR_SET;
use mareedb_api::v1;
use prost::Message;

/// The subset of `google.protobuf.FileDescriptorSet` that the test reads.
#[derive(Clone, PartialEq, Message)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    file: Vec<File>,
}
#[derive(Clone, PartialEq, Message)]
struct File {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    service: Vec<Service>,
}
#[derive(Clone, PartialEq, Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    method: Vec<Method>,
}
#[derive(Clone, PartialEq, Message)]
struct Method {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bool, tag = "6")]
    server_streaming: bool,
}

#[test]
fn services_match_the_contract() {
    let files = Files::decode(FILE_DESCRIPTOR_SET).unwrap();
    let mut methods: Vec<String> = files
        .file
        .iter()
        .inspect(|file| assert_eq!(file.package, "mareedb.v1", "{}", file.name))
        .flat_map(|file| &file.service)
        .flat_map(|service| {
            service.method.iter().map(|method| {
                let stream = if method.server_streaming { " stream" } else { "" };
                format!("{}.{}{stream}", service.name, method.name)
            })
        })
        .collect();
    methods.sort();
    assert_eq!(
        methods,
        [
            "Auth.Acts",
            "Auth.Change",
            "Auth.Get",
            "Auth.WhoAmI",
            "Backups.AbandonRestore",
            "Backups.Begin",
            "Backups.CheckImport",
            "Backups.Read",
            "Backups.Restore",
            "Cluster.AddNode",
            "Cluster.Bft",
            "Cluster.CancelJob",
            "Cluster.DrainNode",
            "Cluster.Elections",
            "Cluster.Finalize",
            "Cluster.History",
            "Cluster.InstallLicence",
            "Cluster.Jobs",
            "Cluster.Overview",
            "Cluster.RemoveNode",
            "Cluster.SetGuard",
            "Cluster.Status",
            "Cluster.TransferLeadership",
            "Kv.Count",
            "Kv.Delete",
            "Kv.DeleteRange",
            "Kv.Get",
            "Kv.Put",
            "Kv.Range stream",
            "Kv.Retention",
            "Kv.Txn",
            "Kv.Versions",
            "Kv.Watch stream",
            "Leases.Grant",
            "Leases.List",
            "Leases.Look",
            "Leases.Renew",
            "Leases.Revoke",
            "Locks.Holders",
            "Locks.Lock",
            "Node.Status",
            "Partitioning.List",
            "Partitioning.Move",
            "Partitioning.Split",
            "Trust.Attest",
            "Trust.Checkpoint",
            "Trust.Consistency",
            "Trust.Proof",
            "Trust.Rebuild",
            "Trust.Receipt",
            "Trust.Release",
            "Trust.Seal",
            "Trust.Status",
            "Trust.Tile",
            "Vitals.Read",
        ]
    );
}

/// Field numbers must never change, so a fixed encoding must always decode into the same fields.
#[test]
fn field_numbers_are_stable() {
    let encoded = [
        0x0a, 1, b'k', // key = 1
        0x12, 1, b'v', // value = 2
        0x18, 7, // if_mod_revision = 3
        0x20, 1, // if_absent = 4
        0x2a, 1, b'i', // idempotency_key = 5
        0x30, 9, // timeout_ms = 6
    ];
    let put = v1::PutRequest::decode(&encoded[..]).unwrap();
    assert_eq!(
        put,
        v1::PutRequest {
            key: "k".into(),
            value: "v".into(),
            if_mod_revision: Some(7),
            if_absent: true,
            idempotency_key: "i".into(),
            timeout_ms: 9,
            ..v1::PutRequest::default()
        }
    );
}

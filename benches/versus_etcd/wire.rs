//! The messages of etcd's v3 API that the comparison uses. Field numbers are from etcd's published
//! `rpc.proto`.

use bytes::Bytes;
use prost::Message;

/// A `RangeRequest`, here always a linearizable read of one key.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
}

/// The fields of `RangeResponse` that the benchmark reads.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeResponse {
    #[prost(int64, tag = "4")]
    pub(crate) count: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

/// A `PutResponse`. The benchmark reads none of its fields.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PutResponse {}

/// A comparison of a key's version with a number: `result` 0 means equal, and `target` 0 means
/// version.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Compare {
    #[prost(int32, tag = "1")]
    pub(crate) result: i32,
    #[prost(int32, tag = "2")]
    pub(crate) target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) key: Bytes,
    #[prost(int64, optional, tag = "4")]
    pub(crate) version: Option<i64>,
}

/// `RequestOp` with a put.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PutOp {
    #[prost(message, optional, tag = "2")]
    pub(crate) put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) success: Vec<PutOp>,
}

/// The fields of `TxnResponse` that the benchmark reads.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct TxnResponse {
    #[prost(bool, tag = "2")]
    pub(crate) succeeded: bool,
}

/// `StatusRequest` of the maintenance service.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatusRequest {}

/// The fields of `StatusResponse` that the benchmark reads.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    pub(crate) leader: u64,
}

/// The fields of `ResponseHeader` that the benchmark reads.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    pub(crate) member_id: u64,
}

/// Builds a put. The benchmark stores 600 bytes, the size of an escrow.
pub(crate) fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest { key, value }
}

/// Builds a transaction equivalent to an escrow: if the key is new, it stores the key, an index
/// entry and an audit record.
pub(crate) fn escrow(number: u64, value: Bytes, record: Bytes) -> TxnRequest {
    let name = |kind: &str| Bytes::from(format!("/{kind}/{number:032x}"));
    let store = |kind, value| PutOp { put: Some(put(name(kind), value)) };
    TxnRequest {
        compare: vec![Compare { result: 0, target: 0, key: name("key"), version: Some(0) }],
        success: vec![
            store("key", value),
            store("index", Bytes::from_static(b"1")),
            store("audit", record),
        ],
    }
}

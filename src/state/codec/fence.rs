//! Encoding of the former servers and their fence orders.

use bytes::Bytes;
use holdfast_core::crypto::{FenceOrder, RootKeyId};
use holdfast_core::domain::Incarnation;
use holdfast_proto::store::v1 as pb;

use super::CodecError;
use super::fields::*;
use crate::{FenceStep, FormerServer, FormerServers};

keyless! {
    FormerServers = FormerServers;
}

message! {
    FormerServers = FormerServers { generation, servers };
    FormerServer = FormerServer {
        incarnation, addresses, backup, order, is_fenced;
        node: node_id, backup_time: backup_time_ms, root_key: root_key_id,
    };
}

choice! { FenceStep = fence_step::Step in FenceStep.step {
    Supersede { servers: servers } as FormerServerList = Supersede,
    Discover { servers: servers } as FormerServerList = Discover,
    Order(order) = Order,
    Response { node: node_id, order: order_id, is_fenced: is_fenced } as FenceResponse = Response,
} }

by_hand! {
    FenceOrder = Bytes { to |order| order.to_bytes(), from |bytes, _| Ok(Self::from_bytes(&bytes)?), }
    RootKeyId = String { to |id| id.to_string(), from |text, _| Ok(text.parse()?), }
    Incarnation = Bytes {
        to |id| Bytes::from_owner(*id.as_bytes()),
        from |bytes, _| Ok(Self::from_slice(&bytes)?),
    }
}

//! Tests of the record of former servers.

use holdfast_core::crypto::testing::{CLUSTER, CertificateSpec, TestCa};
use holdfast_core::crypto::{FenceFields, FenceOrder, RootKey, RootKeyId};
use holdfast_core::domain::{Incarnation, NodeId, RequestId, limits};

use crate::testing::*;
use crate::*;

fn server(id: u8, address: &str) -> FormerServer {
    FormerServer {
        node: NodeId::new(id.into()),
        incarnation: Incarnation::from_bytes([id; 16]),
        addresses: vec![name(address)],
        backup: Position { term: 1, index: 1 },
        backup_time: at(1),
        root_key: RootKeyId::of(&[1; 32]),
        order: None,
        is_fenced: false,
    }
}

fn step(rig: &mut Rig, step: FenceStep) -> FormerServers {
    rig.accept(node(1), CommandBody::Fence(step));
    query::former_servers(rig.store()).unwrap()
}

fn order(id: u8, generation: u64) -> CommandBody {
    let FormerServer { node, incarnation, backup_time, .. } = server(id, "a:1");
    let fields = FenceFields {
        id: RequestId::from_bytes([id; 16]),
        cluster: CLUSTER,
        incarnation,
        node,
        generation,
        backup_term: 1,
        backup_index: 1,
        backup_time,
        signed_at: at(2),
    };

    let signer = TestCa::new("operator").issue(&CertificateSpec::actor(&operator(ROOT)));
    let order = FenceOrder::sign(
        fields,
        &RootKey::from_bytes([1; 32]),
        signer.chain(),
        &signer.private_key,
    );
    CommandBody::Fence(FenceStep::Order(order.unwrap()))
}

#[test]
fn only_an_administrator_orders_a_fence_and_a_restore_drops_the_order() {
    let mut rig = Rig::ready();
    let first = step(&mut rig, FenceStep::Supersede { servers: vec![server(7, "a:1")] }).generation;

    for actor in [operator(ODO), node(1)] {
        assert!(matches!(rig.refuse(actor, order(7, first)), Rejection::NotGranted { .. }));
    }
    for other in [order(1, first), order(7, first + 1)] {
        assert_eq!(rig.refuse(operator(ROOT), other), Rejection::UnknownFormerServer);
    }

    let audited = rig.machine.meta().audit.sequence;
    rig.accept(operator(ROOT), order(7, first));
    for (id, is_recorded) in [(6, false), (7, true), (7, true)] {
        let node = NodeId::new(7);
        let order = RequestId::from_bytes([id; 16]);
        let former = step(&mut rig, FenceStep::Response { node, order, is_fenced: true });
        assert_eq!(former.servers[0].is_fenced, is_recorded);
    }
    assert_eq!(rig.machine.meta().audit.sequence, audited + 2);

    for is_fenced in [false, true] {
        let node = NodeId::new(7);
        let order = RequestId::from_bytes([7; 16]);
        let former = step(&mut rig.fork(), FenceStep::Response { node, order, is_fenced });
        assert_eq!(former.servers[0].is_fenced, is_fenced);
    }

    let second = step(&mut rig, FenceStep::Supersede { servers: vec![server(8, "b:1")] });
    assert!(second.generation > first);
    assert_eq!(second.servers, [server(7, "a:1"), server(8, "b:1")]);
}

#[test]
fn discoveries_are_limited_and_only_a_restore_displaces_a_server() {
    let mut rig = Rig::ready();
    let moved = (1..9).map(|port| server(1, &format!("a:{port}")));
    let servers = moved.chain((2..40).map(|id| server(id, "b:1"))).collect();

    let full = step(&mut rig, FenceStep::Discover { servers }).servers;
    assert_eq!(full.len(), limits::MAX_FORMER_SERVERS);
    assert_eq!(full[0].addresses.len(), limits::MAX_FORMER_ADDRESSES);

    let after = step(&mut rig, FenceStep::Supersede { servers: vec![server(50, "c:1")] }).servers;
    assert_eq!(after, [&full[1..], &[server(50, "c:1")]].concat());
}

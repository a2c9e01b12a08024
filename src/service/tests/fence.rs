//! Tests of which fence orders a server obeys.

use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::{Authorities, Operation};
use holdfast_core::crypto::testing::{
    CLUSTER, CertificateSpec, TestCa, TestCertificate, now, operator,
};
use holdfast_core::crypto::{FenceFields, FenceOrder, RootKey, Share, system_rng};
use holdfast_core::domain::{ClusterId, DenialSubject, Incarnation, NodeId, Role, Text, Timestamp};
use holdfast_state::{FenceStep, query};

use crate::testing::*;
use crate::{Fence, FenceRefusal, NewRootKey};

/// A former server, with the CA of its users and its root key.
struct Site {
    bench: Bench,
    users: TestCa,
    root: RootKey,
}

fn signed(fields: FenceFields, root: &RootKey, signer: &TestCertificate) -> FenceOrder {
    FenceOrder::sign(fields, root, signer.chain(), &signer.private_key).unwrap()
}

impl Site {
    async fn start() -> Self {
        let bench = Bench::ready().await;
        Self { root: bench.root_key(), bench, users: TestCa::new("operator") }
    }

    fn fields(&self) -> FenceFields {
        FenceFields {
            id: request(1),
            cluster: CLUSTER,
            incarnation: self.bench.node.identity().incarnation,
            node: NodeId::new(1),
            generation: 1,
            backup_term: 1,
            backup_index: 1,
            backup_time: now(),
            signed_at: now(),
        }
    }

    fn user(&self, name: &str) -> TestCertificate {
        self.users.issue(&CertificateSpec::actor(&operator(name)))
    }

    fn order(&self, fields: FenceFields) -> FenceOrder {
        signed(fields, &self.root, &self.user("alice"))
    }

    /// Delivers an order, and asserts that the server is fenced exactly if it has accepted it.
    async fn deliver(&self, order: FenceOrder) -> Result<(), FenceRefusal> {
        let Bench { context, sealing, authorities, node, .. } = &self.bench;
        let trusted =
            Authorities::new(authorities.node(), authorities.agent(), self.users.authority());
        let fence = Fence::new(context.clone(), sealing.clone(), Arc::new(trusted.unwrap()));

        let result = fence.clone().receive(order).await;
        assert_eq!(fence.is_fenced(), result.is_ok());
        assert_eq!(node.data_dir().fence_markers().order().unwrap().is_some(), result.is_ok());
        result
    }
}

macro_rules! assert_refused {
    ($site:expr, $order:expr, $refusal:ident) => {
        let result = $site.deliver($order).await;
        assert!(matches!(result, Err(FenceRefusal::$refusal { .. })), "{result:?}");
    };
}

#[tokio::test]
async fn root_key_without_an_accepted_administrator_fences_nothing() {
    let site = Site::start().await;
    site.bench.grant(10, "bob", Role::HelpDesk).await;
    site.bench.grant(11, "eve", Role::Administrator).await;
    let permit = site.bench.permit(&alice(), Operation::GrantRole).unwrap();
    let eve = DenialSubject::Identity(operator("eve"));
    let reason = Text::free("", "left").unwrap();
    site.bench.context.deny(&permit, request(12), eve, reason).await.unwrap();

    let alice = || CertificateSpec::actor(&operator("alice"));
    for signer in [
        // The thief of a backup restores it under a CA of their own.
        TestCa::new("thief").issue(&alice()),
        site.users.issue(&alice().expired()),
        site.bench.ca.issue(&CertificateSpec::node(4)),
        site.user("bob"),
        site.user("eve"),
        site.user("unknown"),
    ] {
        assert_refused!(site, signed(site.fields(), &site.root, &signer), Administrator);
    }

    let signed_at = Timestamp::from_millis(now().as_millis() - 3_600_000);
    let backdated = FenceFields { signed_at, ..site.fields() };
    let expired = site.users.issue(&alice().expired());
    assert_refused!(site, signed(backdated, &site.root, &expired), Administrator);
}

#[tokio::test]
async fn only_the_servers_current_root_key_counts() {
    let site = Site::start().await;
    site.bench.backup.key().await.unwrap();

    let root = Arc::new(RootKey::generate(&mut system_rng()));
    let with_new_key = signed(site.fields(), &root, &site.user("alice"));
    assert_refused!(site, with_new_key.clone(), RootKey);

    let shares =
        Some(Share::split(&root, CLUSTER, 3, 2, &mut system_rng()).unwrap()[0].label().set);
    let permit = site.bench.permit(&alice(), Operation::RekeyRootKey).unwrap();
    let new = NewRootKey { current: site.bench.root_key(), root, shares };
    site.bench.root_key.rekey(&permit, new).await.unwrap();

    assert_refused!(site, site.order(site.fields()), RootKey);
    site.deliver(with_new_key).await.unwrap();
}

#[tokio::test]
async fn order_spares_other_servers_and_the_restored_cluster() {
    let site = Site::start().await;

    for fields in [
        FenceFields { node: NodeId::new(2), ..site.fields() },
        FenceFields { incarnation: Incarnation::from_bytes([9; 16]), ..site.fields() },
        FenceFields { cluster: ClusterId::from_bytes([9; 16]), ..site.fields() },
    ] {
        assert_refused!(site, site.order(fields), OtherServer);
    }

    let restore = FenceStep::Supersede { servers: Vec::new() };
    site.bench.context.record_fence_step(restore).await.unwrap();
    let current = query::former_servers(site.bench.node.state_store()).unwrap().generation;
    let order_for = |generation| site.order(FenceFields { generation, ..site.fields() });

    assert_refused!(site, order_for(current - 1), NotSuperseded);
    assert_refused!(site, order_for(current), NotSuperseded);
    site.deliver(order_for(current + 1)).await.unwrap();
}

#[tokio::test]
async fn changed_or_oversized_order_is_refused() {
    let site = Site::start().await;
    let alice = site.user("alice");
    let bytes = site.order(site.fields()).to_bytes();

    for offset in (0..bytes.len()).step_by(7) {
        let mut changed = bytes.to_vec();
        changed[offset] ^= 1;
        for order in [&changed, &bytes[..offset]].into_iter().flat_map(FenceOrder::from_bytes) {
            assert!(site.deliver(order).await.is_err(), "{offset}");
        }
    }

    let unpadded = signed(site.fields(), &site.root, &alice).to_bytes().len() + 8;
    for length in [8192, 8193] {
        let chain = [alice.chain(), vec![vec![0; length - unpadded].into()]].concat();
        let order = FenceOrder::sign(site.fields(), &site.root, chain, &alice.private_key).unwrap();
        assert_eq!(FenceOrder::from_bytes(&order.to_bytes()).is_ok(), length == 8192);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_returns_sealed_and_alone_after_a_year_is_fenced() {
    for was_unsealed in [false, true] {
        let site = Site::start().await;
        let order = site.order(site.fields());
        if was_unsealed {
            site.bench.backup.key().await.unwrap();
        }

        std::fs::remove_file(site.bench.dir.path().join("root.key")).unwrap();
        let site = Site { bench: site.bench.started_again().await, ..site };
        let year = Duration::from_secs(366 * 24 * 3600);
        site.bench.clock.forward(year);
        *site.bench.staged().age.lock() = Some(year);
        *site.bench.staged().log.lock() = Log::Stalls;

        if was_unsealed {
            site.deliver(order).await.unwrap();
        } else {
            assert_refused!(site, order, NeverUnsealed);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_undone_order_works_again_even_with_other_signatures() {
    let site = Site::start().await;
    let orders = [1, 2].map(|id| FenceFields { id: request(id), ..site.fields() });

    for fields in orders {
        site.deliver(site.order(fields)).await.unwrap();
        assert!(site.bench.node.data_dir().fence_markers().undo().unwrap());
    }

    let site = Site { bench: site.bench.started_again().await, ..site };
    for fields in orders {
        assert_refused!(site, site.order(fields), Undone);
    }
}

//! Tests of authorisation, including the states in which every call is refused.

use std::time::Duration;

use holdfast_auth::{Caller, Operation};
use holdfast_core::crypto::testing::{DEVICE, days_from_now, operator};
use holdfast_core::domain::{
    Actor, DenialSubject, DeviceScope, Fingerprint, GroupName, NodeId, Role, Text,
};
use holdfast_replication::raft::QUORUM_FRESHNESS_WINDOW;
use holdfast_state::{Command, CommandBody, FindQuery, Rejection, Unseal, UnsealedBy, query};

use crate::testing::*;
use crate::{DeviceFilter, ServiceError};

fn berlin() -> GroupName {
    "berlin".parse().unwrap()
}

#[tokio::test]
async fn each_role_is_permitted_only_its_own_operations() {
    use Role::{Administrator, AdvancedHelpDesk, Auditor, DataMigration, HelpDesk, ReportReader};

    let bench = Bench::ready().await;
    let actions = [
        (Operation::DiscloseKey, [HelpDesk, AdvancedHelpDesk].as_slice()),
        (Operation::FindKeys, &[HelpDesk, AdvancedHelpDesk]),
        (Operation::GrantRole, &[Administrator]),
        (Operation::RemoveNode, &[Administrator]),
        (Operation::GetDevice, &[HelpDesk, AdvancedHelpDesk, ReportReader, Auditor, Administrator]),
        (Operation::EscrowRecoveryKey, &[Administrator, DataMigration]),
        (Operation::GetEscrowKey, &[Administrator, DataMigration]),
        (Operation::ReportCompliance, &[]),
        (Operation::AddDeviceToGroup, &[Administrator]),
        (Operation::GetStatus, &[HelpDesk, AdvancedHelpDesk, ReportReader, Auditor, Administrator]),
    ];

    for (number, role) in (50..).zip(Role::ALL) {
        bench.grant(number, role.as_str(), role).await;
        let caller = caller(operator(role.as_str()));
        for (action, roles) in actions {
            let is_permitted = bench.permit(&caller, action).is_ok();
            assert_eq!(is_permitted, roles.contains(&role), "{role} {action:?}");
        }
    }

    // The auditor may read the audit log, but no keys.
    let auditor = caller(operator(Auditor.as_str()));
    assert!(bench.permit(&auditor, Operation::ListRecords).is_ok());
}

#[tokio::test]
async fn node_permits_match_the_state_machines_authorisation() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;

    let grant = |role| {
        let reach = DeviceScope::ALL;
        CommandBody::Grant {
            grantee: "zoe".parse().unwrap(),
            role,
            reach,
            name: Default::default(),
        }
    };
    let revoke = |role| CommandBody::Revoke { grantee: "zoe".parse().unwrap(), role };
    let unseal = |by| CommandBody::Unseal(Unseal { seals: 0, by });

    let bodies = [
        (Operation::FindKeys, CommandBody::FindKeys(FindQuery::Protector(PROTECTOR))),
        (Operation::DiscloseKey, CommandBody::Disclose(disclosure())),
        (Operation::GrantRole, grant(Role::HelpDesk)),
        (Operation::RevokeRole, revoke(Role::HelpDesk)),
        (Operation::ListRecords, CommandBody::AuditRead { details: Default::default() }),
        (Operation::AddLearner, CommandBody::ClusterChange { details: Default::default() }),
        (Operation::PromoteNode, CommandBody::ClusterChange { details: Default::default() }),
        (Operation::RemoveNode, CommandBody::ClusterChange { details: Default::default() }),
        (Operation::TransferLeadership, CommandBody::ClusterChange { details: Default::default() }),
        (Operation::EscrowRecoveryKey, CommandBody::Escrow(bench.sealed(b"other"))),
        (
            Operation::GiveShare,
            unseal(UnsealedBy::Shares { node: NodeId::new(1), numbers: vec![1] }),
        ),
        (Operation::UnsealCluster, unseal(UnsealedBy::Order)),
        (Operation::SealCluster, CommandBody::Seal { reason: Text::free("reason", "x").unwrap() }),
        (Operation::AddDeviceToGroup, CommandBody::AddToGroup { device: DEVICE, group: berlin() }),
        (Operation::OrderRotation, CommandBody::OrderRotation { device: DEVICE, volume: None }),
        (
            Operation::RemoveDeviceFromGroup,
            CommandBody::RemoveFromGroup { device: DEVICE, group: berlin() },
        ),
    ];

    let mut callers =
        vec![caller(operator("nobody")), agent(), caller(Actor::Node(NodeId::new(2)))];
    for (number, role) in (50..).zip(Role::ALL) {
        bench.grant(number, role.as_str(), role).await;
        callers.push(caller(operator(role.as_str())));
    }

    bench.create_groups(["berlin"]).await;
    let limited = DeviceScope::of(["munich".parse().unwrap()]).unwrap();
    bench.grant_for(70, "mona", Role::DataMigration, limited).await;
    callers.push(caller(operator("mona")));

    for caller in &callers {
        for (number, (action, body)) in (150..).zip(&bodies) {
            let permitted = bench.permit(caller, *action).is_ok();
            let actor = caller.actor().clone();
            let body = body.clone();
            let command = Command {
                salt: Default::default(),
                address: None,
                actor,
                certificate: None,
                claims: Default::default(),
                request_id: request(number),
                time: bench.context.now(),
                body,
            };

            let outcome = bench.node.propose(command).await.unwrap().outcome;
            let refused = matches!(
                outcome,
                Err(Rejection::NotGranted { .. }
                    | Rejection::ForeignDevice
                    | Rejection::OutsideGroups)
            );
            let accepted = !refused;
            assert_eq!(permitted, accepted, "{} {action:?}: {outcome:?}", caller.actor());
        }
    }
}

#[tokio::test]
async fn revoked_role_is_no_longer_permitted() {
    let bench = Bench::ready().await;
    bench.grant(50, "bob", Role::HelpDesk).await;
    let bob = caller(operator("bob"));
    assert!(bench.permit(&bob, Operation::FindKeys).is_ok());

    let permit = bench.permit(&alice(), Operation::RevokeRole).unwrap();
    let revoke = CommandBody::Revoke { grantee: "bob".parse().unwrap(), role: Role::HelpDesk };
    bench.context.change(&permit, request(51), revoke).await.unwrap();
    assert!(matches!(bench.permit(&bob, Operation::FindKeys), Err(ServiceError::Denied(_))));
}

#[tokio::test]
async fn permits_are_refused_without_recent_quorum_contact() {
    let bench = Bench::ready().await;

    *bench.staged().age.lock() = Some(QUORUM_FRESHNESS_WINDOW);
    assert!(bench.permit(&alice(), Operation::DiscloseKey).is_ok());

    *bench.staged().age.lock() = Some(QUORUM_FRESHNESS_WINDOW + Duration::from_millis(1));
    for (caller, action) in [
        (alice(), Operation::DiscloseKey),
        (alice(), Operation::FindKeys),
        (alice(), Operation::GrantRole),
        (agent(), Operation::EscrowRecoveryKey),
    ] {
        let refused = bench.permit(&caller, action);
        assert!(matches!(refused, Err(ServiceError::NoQuorumContact { .. })), "{action:?}");
    }

    // An explicitly stale read is still served.
    assert!(bench.permit_stale(&alice(), Operation::GetDevice).is_ok());
}

#[tokio::test]
async fn node_that_is_catching_up_denies_nothing_and_states_the_age_of_its_state() {
    let bench = Bench::ready().await;
    let denied = || bench.permit(&agent(), Operation::GrantRole);

    *bench.staged().apply_lag.lock() = Some(QUORUM_FRESHNESS_WINDOW);
    assert!(matches!(denied(), Err(ServiceError::Denied(_))));

    let lag = QUORUM_FRESHNESS_WINDOW + Duration::from_millis(1);
    *bench.staged().apply_lag.lock() = Some(lag);
    assert!(matches!(denied(), Err(ServiceError::CatchingUp)));
    assert!(bench.permit(&alice(), Operation::GrantRole).is_ok());
    assert!(bench.context.read(true).await.unwrap().age >= lag);
}

#[tokio::test]
async fn node_that_is_catching_up_does_not_deny_a_device_outside_the_callers_groups() {
    let bench = Bench::ready().await;
    bench.grant_for(70, "mona", Role::DataMigration, DeviceScope::of([berlin()]).unwrap()).await;
    let mona = caller(operator("mona"));
    let permit =
        || bench.context.permit(&mona, Operation::EscrowRecoveryKey, Some(DEVICE), None, false);

    assert!(matches!(permit(), Err(ServiceError::Denied(_))));

    // The entries that this node lacks may add the device to the group.
    *bench.staged().apply_lag.lock() = Some(QUORUM_FRESHNESS_WINDOW + Duration::from_millis(1));
    assert!(matches!(permit(), Err(ServiceError::CatchingUp)));
}

#[tokio::test]
async fn lagging_node_rechecks_permits_after_catching_up() {
    let Ok(Actor::Oidc(zoe)) = "oidc/https://idp.example#zoe".parse() else { panic!() };
    let fingerprint = Fingerprint::from_bytes([7; 32]);
    let claims = holdfast_core::domain::LoginClaims::new("", "zoe", ["admins"]);
    let by_token = Caller::from_token(zoe, days_from_now(1), claims, Some(fingerprint));

    let deny = CommandBody::Deny {
        subject: DenialSubject::Certificate(fingerprint),
        reason: Text::name("reason", "stolen").unwrap(),
    };
    let revoke = CommandBody::Revoke { grantee: "zoe".parse().unwrap(), role: Role::Administrator };

    for (zoe, missed, reason) in
        [(caller(operator("zoe")), revoke, "ROLE_MISSING"), (by_token, deny, "CERTIFICATE_DENIED")]
    {
        let bench = Bench::ready().await;
        bench.grant(49, "group/admins", Role::Administrator).await;
        bench.grant(50, "zoe", Role::Administrator).await;

        let permit = |action| bench.permit(&zoe, action).unwrap();
        let grants = permit(Operation::ListGrants);
        let denials = permit(Operation::ListDenials);
        let devices = permit(Operation::ListDevices);

        bench.staged().missed_writes.lock().push(Command {
            salt: Default::default(),
            address: None,
            actor: alice().actor().clone(),
            certificate: None,
            claims: Default::default(),
            request_id: request(51),
            time: bench.context.now(),
            body: missed,
        });

        // An explicitly stale read is served from the local state.
        bench.context.devices(&devices, None, 9, DeviceFilter::default(), true).await.unwrap();

        for refused in [
            bench
                .context
                .read_linearizable(&grants, |view| query::grants(view, None, 9))
                .await
                .map(drop),
            bench
                .context
                .read_linearizable(&denials, |view| query::denials(view, None, 9))
                .await
                .map(drop),
            bench
                .context
                .devices(&devices, None, 9, DeviceFilter::default(), false)
                .await
                .map(drop),
        ] {
            let Err(ServiceError::Denied(denied)) = refused else { panic!("{refused:?}") };
            assert_eq!(denied.reason, reason);
        }
        assert_eq!(bench.context.counters().refusals(), 3);
    }
}

#[tokio::test]
async fn only_init_is_permitted_before_initialisation() {
    let bench = Bench::empty(true).await;

    for action in [Operation::GetStatus, Operation::FindKeys, Operation::GrantRole] {
        let refused = bench.permit_stale(&alice(), action);
        assert!(matches!(refused, Err(ServiceError::NotInitialised)), "{action:?}");
    }

    assert!(bench.permit_stale(&alice(), Operation::InitCluster).is_ok());
    assert!(bench.permit_stale(&agent(), Operation::InitCluster).is_err());
}

#[tokio::test]
async fn refused_disclosure_is_audited_with_the_keys_device() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let mallory = caller(operator("mallory"));
    let disclose = |key| {
        let permit = bench.context.permit(&mallory, Operation::DiscloseKey, None, Some(key), false);
        assert!(matches!(permit, Err(ServiceError::Denied(_))));
    };

    disclose(PROTECTOR);
    disclose(holdfast_core::domain::ProtectorId::from_bytes([9; 16]));
    bench.context.flush_refusals().await.unwrap();

    let CommandBody::Refusals(counts) = bench.last_proposal() else { panic!() };
    let devices: Vec<_> = counts.iter().map(|refusal| refusal.device).collect();
    assert_eq!(devices, [None, Some(DEVICE)]);
}

#[tokio::test]
async fn refusals_become_one_record_with_counts() {
    let bench = Bench::ready().await;
    let mallory = caller(operator("mallory"));

    for _ in 0..7 {
        assert!(bench.permit(&mallory, Operation::DiscloseKey).is_err());
    }
    assert_eq!(bench.context.counters().refusals(), 7);

    *bench.staged().log.lock() = Log::NoLeader;
    assert!(bench.context.flush_refusals().await.is_err());
    let failed = bench.staged().proposed.lock().pop().unwrap();

    *bench.staged().log.lock() = Log::Commits;
    bench.context.flush_refusals().await.unwrap();

    let command = bench.staged().proposed.lock().last().unwrap().clone();
    assert_eq!(command.request_id, failed.request_id, "the same request is made again");
    assert_eq!(command.actor, Actor::Node(NodeId::new(1)));
    let CommandBody::Refusals(counts) = command.body else { panic!("no refusals") };
    assert_eq!(counts.len(), 1);
    assert_eq!((counts[0].count, &counts[0].actor), (7, mallory.actor()));
    assert_eq!(counts[0].reason.as_str(), "ROLE_MISSING");

    let proposals = bench.staged().proposed.lock().len();
    bench.context.flush_refusals().await.unwrap();
    assert_eq!(bench.staged().proposed.lock().len(), proposals, "nothing is recorded twice");
}

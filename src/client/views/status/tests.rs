//! Tests of the exit code and the output of the cluster status.

use super::*;

fn member(id: u64, reachable: bool) -> v1::MemberStatus {
    let node = v1::NodeSpec { node_id: id, ..Default::default() };
    let error = if reachable { "" } else { "connection refused" }.to_owned();
    let node = Some(node);
    let base = v1::MemberStatus { node, voter: true, reachable, error, ..Default::default() };
    v1::MemberStatus { unsealed: reachable, ..base }
}

#[test]
fn an_unreachable_member_is_listed_with_its_error_and_makes_the_exit_code_partial() {
    let members = vec![member(1, true), member(2, false), member(3, true)];
    let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
    let view = StatusView::from(status);
    assert_eq!(view.exit(), Exit::Partial);
    assert!(view.text_output().as_str().contains("connection refused"));
    let json = serde_json::to_value(&view).unwrap();
    assert_eq!(json["members"][1]["error"], "connection refused");
}

#[test]
fn fewer_than_three_voters_are_shown_as_no_redundancy() {
    for (voters, warns) in [(1, true), (2, true), (3, false)] {
        let voter = |id| v1::MemberStatus { voter: id <= voters, ..member(id, true) };
        let members = (1..=3).map(voter).collect();
        let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
        let view = StatusView::from(status);
        assert_eq!(view.text_output().as_str().contains("no server may fail"), warns, "{voters}");
        assert_eq!(view.exit() == Exit::Partial, warns, "{voters}");
        assert_eq!(view.stop_blockers().is_some(), warns, "{voters}");
    }
}

#[test]
fn only_conditions_that_keep_a_server_from_taking_over_forbid_a_stop() {
    let fault = v1::Fault { component: "mail_server".to_owned(), ..Default::default() };
    let healthy = || member(2, true);
    for (second, is_safe) in [
        (v1::MemberStatus { faults: vec![fault], ..healthy() }, true),
        (v1::MemberStatus { settings_error: "mail".to_owned(), ..healthy() }, true),
        (v1::MemberStatus { unsealed: false, ..healthy() }, false),
        (v1::MemberStatus { disk_low: true, ..healthy() }, false),
        (v1::MemberStatus { copied: true, ..healthy() }, false),
        (v1::MemberStatus { frozen: true, ..healthy() }, false),
        (v1::MemberStatus { lagging: true, ..healthy() }, false),
        (v1::MemberStatus { unreachable_voters: vec![3], ..healthy() }, false),
        (member(2, false), false),
    ] {
        let members = vec![member(1, true), second, member(3, true)];
        let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
        let view = StatusView::from(status);
        assert_eq!(view.exit(), Exit::Partial, "{view:?}");
        let names_node = view.stop_blockers().map(|why| why.starts_with("node 2"));
        assert_eq!(names_node, (!is_safe).then_some(true), "{view:?}");
    }
}

#[test]
fn a_due_certificate_is_listed_and_needs_attention_unless_it_is_a_users() {
    use v1::CertificateKind::{Portal, User, UserInBrowser};
    for (kind, exit) in [(User, Exit::Ok), (UserInBrowser, Exit::Ok), (Portal, Exit::Partial)] {
        let due =
            v1::CertificateExpiry { kind: kind.into(), renewal_due: true, ..Default::default() };
        let view = StatusView::from(v1::GetStatusResponse {
            leader_id: 1,
            members: (1..=3).map(|id| member(id, true)).collect(),
            certificates: vec![due],
            ..Default::default()
        });
        assert_eq!((view.exit(), view.stop_blockers()), (exit, None));
        assert!(view.text_output().as_str().contains("RENEW"));
    }
}

#[test]
fn a_state_that_differs_is_named_and_makes_the_exit_code_failed() {
    let mut members = vec![member(1, true), member(2, true), member(3, false)];
    members[1].divergence = "differs from node 1 at log index 1024".to_owned();
    let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
    let view = StatusView::from(status);
    assert_eq!(view.exit(), Exit::Failed);
    assert!(view.diverged().contains("node 2 differs from node 1"), "{}", view.diverged());
    assert!(view.text_output().as_str().contains("log index 1024"));
}

#[test]
fn without_a_leader_or_a_majority_the_exit_code_is_unavailable() {
    for (leader_id, second) in [(0, true), (1, false)] {
        let members = vec![member(1, true), member(2, second), member(3, false)];
        let status = v1::GetStatusResponse { leader_id, members, ..Default::default() };
        assert_eq!(StatusView::from(status).exit(), Exit::Unavailable);
    }
}

#[test]
fn unreachable_member_has_null_status_fields() {
    let members = vec![member(1, true), member(2, false), member(3, true)];
    let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
    let json = serde_json::to_value(StatusView::from(status)).unwrap();
    for fact in ["term", "applied_index", "unsealed", "disk_low", "audit_sequence"] {
        assert!(json["members"][1][fact].is_null(), "{fact}: {json}");
        assert!(!json["members"][0][fact].is_null(), "{fact}: {json}");
    }
}

#[test]
fn a_sealed_member_and_one_short_of_disk_are_named_and_make_the_exit_code_partial() {
    let mut members = vec![member(1, true), member(2, true), member(3, true)];
    members[1].unsealed = false;
    members[2].disk_low = true;
    let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
    let view = StatusView::from(status);
    assert_eq!(view.exit(), Exit::Partial);
    let problems = view.problems();
    assert!(problems.contains("node 2 is sealed") && problems.contains("root key"), "{problems}");
    assert!(problems.contains("node 3 is low on disk space"), "{problems}");
    assert!(!problems.contains("node 1"), "{problems}");
}

#[test]
fn a_member_that_started_from_a_disk_copy_is_named_and_makes_the_exit_code_partial() {
    let mut members = vec![member(1, true), member(2, true), member(3, true)];
    members[1].copied = true;
    let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
    let view = StatusView::from(status);
    assert_eq!(view.exit(), Exit::Partial);
    assert!(view.problems().contains("node 2 was started from a disk copy"));
    assert!(view.text_output().as_str().contains("started from a disk copy"));
}

#[test]
fn a_mass_recovery_is_shown_while_it_lasts() {
    for (until_ms, expected) in [(0, "in force"), (1_700_000_000_000, "LIFTED BY A MASS RECOVERY")]
    {
        let status =
            v1::GetStatusResponse { mass_recovery_until_ms: until_ms, ..Default::default() };
        let view = StatusView::from(status);
        assert!(view.text_output().as_str().contains(expected), "{}", view.text_output().as_str());
    }
}

#[test]
fn state_version_and_each_members_version_are_shown() {
    let mut members = vec![member(1, true), member(2, false)];
    members[0].version = "0.2.0".to_owned();
    members[0].newest_state_version = 8;
    let status = v1::GetStatusResponse { state_version: 7, members, ..Default::default() };
    let view = StatusView::from(status);
    let json = serde_json::to_value(&view).unwrap();
    assert_eq!(json["state_version"], 7);
    assert_eq!(json["members"][0]["newest_state_version"], 8);
    assert!(json["members"][1]["newest_state_version"].is_null(), "{json}");
    let output = view.text_output();
    let line = output.as_str().lines().find(|line| line.contains("0.2.0")).unwrap();
    assert!(line.contains(" 8 "), "{line}");
}

#[test]
fn election_is_distinguished_from_a_lost_majority() {
    for (second, expected, other) in
        [(true, "an election is under way", "no majority"), (false, "no majority", "election")]
    {
        let members = vec![member(1, true), member(2, second), member(3, false)];
        let status = v1::GetStatusResponse { leader_id: 0, members, ..Default::default() };
        let text = StatusView::from(status).leaderless();
        assert!(text.contains(expected) && !text.contains(other), "{text}");
    }
}

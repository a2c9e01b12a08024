//! Notices about who can obtain recovery keys without the cluster's controls.
//!
//! A notice is not a fault. Some notices can never be cleared, so no notice affects the exit code.

use holdfast_proto::v1::{self, RootKeySource};
use serde::Serialize;

const ROOT_KEY_UNENCRYPTED: &str = "anyone who obtains such a disk, or a snapshot of it, can read \
     every recovery key without an audit record";
const ROOT_KEY_HOLDER: &str = "two-person mode does not bind a person who has the root key, which \
     is not protected by key shares: root on a server, or the holder of a copy of that key and a \
     backup, can read every recovery key without an approval or an audit record";
const CA_KEY_HOLDER: &str = "two-person mode does not bind a person who can use the key of the \
     operator CA or the node CA: that person can act in a colleague's name, and so approve their \
     own requests and changes. The cluster cannot see who holds these keys";

/// A property of the cluster that an administrator should know, and that needs no immediate action.
#[derive(Debug, Serialize)]
pub struct NoticeView {
    kind: NoticeKind,
    /// The property and its consequence, for a person.
    pub message: String,
    /// The message without its command and its page of the manual, for the console.
    #[serde(skip)]
    pub summary: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum NoticeKind {
    RootKeyUnencrypted,
    RootKeyHolder,
    CaKeyHolder,
}

impl NoticeView {
    /// Creates a notice whose message is `summary`, followed by the advice for its kind.
    fn new(kind: NoticeKind, summary: &str) -> Self {
        let message = match kind {
            NoticeKind::RootKeyUnencrypted => format!(
                "{summary}. Run `holdfast root-key protect` on a host with a TPM, or see \"Choose \
                 where servers keep the root key\" in the manual"
            ),
            NoticeKind::RootKeyHolder | NoticeKind::CaKeyHolder => {
                format!("{summary} (see \"The two modes\" in the manual)")
            }
        };
        Self { kind, message, summary: summary.to_owned() }
    }
}

/// Returns the notices that follow from the state and from the reports of the responding members.
pub(super) fn collect_notices(status: &v1::GetStatusResponse) -> Vec<NoticeView> {
    let mut notices = Vec::new();

    let exposed_nodes: Vec<_> = status
        .members
        .iter()
        .filter(|member| member.root_key_source() == RootKeySource::File)
        .filter_map(|member| Some(format!("node {}", member.node.as_ref()?.node_id)))
        .collect();
    if !exposed_nodes.is_empty() {
        let nodes = exposed_nodes.join(", ");
        let message = format!("the root key is unencrypted on {nodes}: {ROOT_KEY_UNENCRYPTED}");
        notices.push(NoticeView::new(NoticeKind::RootKeyUnencrypted, &message));
    }

    if status.two_person_mode {
        // Key shares protect nothing while any server is configured to read the whole root key, so
        // the notice then applies even if the key is split.
        let is_stored = status.members.iter().any(|member| {
            !matches!(member.root_key_source(), RootKeySource::Unspecified | RootKeySource::Memory)
        });
        if is_stored || !status.root_key_split {
            notices.push(NoticeView::new(NoticeKind::RootKeyHolder, ROOT_KEY_HOLDER));
        }
        notices.push(NoticeView::new(NoticeKind::CaKeyHolder, CA_KEY_HOLDER));
    }

    notices
}

/// Returns the name of the source of a member's root key; "unknown" if the member did not respond.
pub(super) const fn source_name(source: RootKeySource) -> &'static str {
    match source {
        RootKeySource::Unspecified => "unknown",
        RootKeySource::File => "unencrypted file",
        RootKeySource::Credential => "systemd credential",
        RootKeySource::Command => "command",
        RootKeySource::Memory => "memory only",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::{Exit, Show as _};
    use crate::views::StatusView;

    #[test]
    fn notices_follow_the_evidence_and_never_change_the_exit_code() {
        use RootKeySource::{Command, Credential, File, Memory, Unspecified};
        let plain = "root-key-unencrypted";
        let root = "root-key-holder";
        let ca = "ca-key-holder";

        for (sources, two_person_mode, root_key_split, expected) in [
            ([Credential, Command, Memory], false, false, &[][..]),
            ([Credential, File, Credential], false, false, &[plain]),
            ([Credential, File, Credential], true, false, &[plain, root, ca]),
            ([Credential; 3], true, false, &[root, ca]),
            ([Memory; 3], true, false, &[root, ca]),
            ([Memory, Memory, Unspecified], true, true, &[ca]),
            ([Memory, Memory, Command], true, true, &[root, ca]),
        ] {
            let member = |(node_id, source): (u64, RootKeySource)| v1::MemberStatus {
                node: Some(v1::NodeSpec { node_id, ..Default::default() }),
                voter: true,
                reachable: true,
                unsealed: true,
                root_key_source: source.into(),
                ..Default::default()
            };
            let view = StatusView::from(v1::GetStatusResponse {
                leader_id: 1,
                members: (1..).zip(sources).map(member).collect(),
                two_person_mode,
                root_key_split,
                ..Default::default()
            });

            let json = serde_json::to_value(&view.notices).unwrap();
            let kinds =
                json.as_array().unwrap().iter().map(|notice| notice["kind"].as_str().unwrap());
            assert_eq!(kinds.collect::<Vec<_>>(), expected, "{sources:?}");
            assert_eq!(view.exit(), Exit::Ok);

            let text = view.text_output();
            assert!(view.notices.iter().all(|notice| text.as_str().contains(&notice.message)));
            assert_eq!(text.as_str().contains("unencrypted on node 2:"), expected.contains(&plain));
        }
    }
}

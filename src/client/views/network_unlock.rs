//! Output types for a device's bindings for network unlock.

use holdfast_core::domain::BindingStatus;
use holdfast_proto::{mirror, v1};
use serde::Serialize;

use crate::console::{TextOutput, time};

/// The state of network unlock for a device.
#[derive(Debug, Clone, Serialize)]
pub struct NetworkUnlockView {
    /// The reason code for which the device may not use network unlock; `None` if it may.
    pub refusal: Option<String>,
    /// Whether the machine is lost, and neither a binding nor a reported method unlocks it
    /// unattended.
    pub stopped_unlocking: bool,
    /// The server's sentences about the state.
    pub notes: Vec<String>,
    bindings: Vec<BindingView>,
}

/// A binding of one volume. A time that does not apply is 0.
#[derive(Debug, Clone, Serialize)]
pub struct BindingView {
    pub id: String,
    pub volume_id: String,
    pub mount_point: String,
    /// `None` if this program does not know the status.
    status: Option<BindingStatus>,
    cause: String,
    /// The reason code for which requests are refused from every address.
    refusal: Option<String>,
    #[serde(skip)]
    refusal_text: String,
    pub created_at_ms: u64,
    pub expires_at_ms: u64,
    pub revoked_at_ms: u64,
    superseded: bool,
    pub last_answer: Option<UnlockAnswerView>,
}

/// An answered request for network unlock.
#[derive(Debug, Clone, Serialize)]
pub struct UnlockAnswerView {
    pub at_ms: u64,
    /// The source address; `None` if the caller may not see it.
    address: Option<String>,
    audit_sequence: u64,
}

impl From<v1::DeviceNetworkUnlock> for NetworkUnlockView {
    fn from(unlock: v1::DeviceNetworkUnlock) -> Self {
        let present = |text: String| Some(text).filter(|text| !text.is_empty());
        let bindings = unlock.bindings.into_iter().map(|binding| BindingView {
            status: mirror!(binding.status(), v1::BindingStatus => BindingStatus),
            id: binding.binding_id,
            volume_id: binding.volume_id,
            mount_point: binding.mount_point,
            cause: binding.cause,
            refusal: present(binding.refusal),
            refusal_text: binding.refusal_text,
            created_at_ms: binding.created_at_ms,
            expires_at_ms: binding.expires_at_ms,
            revoked_at_ms: binding.revoked_at_ms,
            superseded: binding.superseded,
            last_answer: binding.last_answer.map(|answer| UnlockAnswerView {
                at_ms: answer.at_ms,
                address: present(answer.address),
                audit_sequence: answer.audit_sequence,
            }),
        });

        Self {
            refusal: present(unlock.refusal),
            stopped_unlocking: unlock.stopped_unlocking,
            notes: unlock.notes,
            bindings: bindings.collect(),
        }
    }
}

impl NetworkUnlockView {
    /// Returns the bindings that output for people lists.
    pub fn listed(&self) -> impl Iterator<Item = &BindingView> {
        self.bindings.iter().filter(|binding| !binding.superseded)
    }

    /// Returns true if the volume has a binding that is not revoked.
    pub fn is_bound(&self, volume_id: &str) -> bool {
        self.bindings
            .iter()
            .any(|binding| binding.volume_id == volume_id && binding.revoked_at_ms == 0)
    }

    /// Appends the section of `holdfast device show`.
    pub(super) fn append_to(&self, output: TextOutput) -> TextOutput {
        let output = output.line("\nNetwork unlock").lines(self.notes.clone());
        self.listed().fold(output, |output, binding| {
            let answer = binding.last_answer.as_ref();
            let answer =
                answer.map(|answer| format!("{} {}", time(answer.at_ms), answer.details()));
            let volume = format!("{} {}", binding.volume_id, binding.mount_point);
            let rows = [
                ("volume", volume),
                ("last reported", binding.status_in_words()),
                ("requests", binding.requests_in_words()),
                ("last answer", answer.unwrap_or_else(|| "none".to_owned())),
            ];

            let times = [
                ("created", binding.created_at_ms),
                ("expiry", binding.expires_at_ms),
                ("revoked", binding.revoked_at_ms),
            ];
            let times = times.into_iter().filter(|(_, ms)| *ms != 0);
            let rows = rows.into_iter().chain(times.map(|(name, ms)| (name, time(ms))));

            output.line(format!("binding {}", binding.id)).key_values(rows)
        })
    }
}

impl BindingView {
    /// Returns the last reported status with its cause.
    pub fn status_in_words(&self) -> String {
        let separator = if self.cause.is_empty() { "" } else { ": " };
        format!("{}{separator}{}", self.status.map_or("unknown", BindingStatus::phrase), self.cause)
    }

    /// Returns whether requests are allowed, or why they are not.
    pub fn requests_in_words(&self) -> String {
        match self.refusal {
            Some(_) => format!("refused, because {}", self.refusal_text),
            None => "allowed from the configured networks".to_owned(),
        }
    }
}

impl UnlockAnswerView {
    /// Returns the text that follows the time: the address and the audit record.
    pub fn details(&self) -> String {
        let address = self.address.as_ref().map(|address| format!("to {address} "));
        format!("{}(audit record {})", address.unwrap_or_default(), self.audit_sequence)
    }
}

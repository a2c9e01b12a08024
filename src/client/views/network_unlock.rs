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
    /// Whether the device is marked as lost and can no longer unlock unattended, either through a
    /// binding or through another method that it has reported.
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
    /// The reason code if the binding's requests are refused regardless of their source address;
    /// otherwise `None`.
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
        Self {
            refusal: non_empty(unlock.refusal),
            stopped_unlocking: unlock.stopped_unlocking,
            notes: unlock.notes,
            bindings: unlock.bindings.into_iter().map(BindingView::from).collect(),
        }
    }
}

impl From<v1::NetworkBinding> for BindingView {
    fn from(binding: v1::NetworkBinding) -> Self {
        Self {
            status: mirror!(binding.status(), v1::BindingStatus => BindingStatus),
            id: binding.binding_id,
            volume_id: binding.volume_id,
            mount_point: binding.mount_point,
            cause: binding.cause,
            refusal: non_empty(binding.refusal),
            refusal_text: binding.refusal_text,
            created_at_ms: binding.created_at_ms,
            expires_at_ms: binding.expires_at_ms,
            revoked_at_ms: binding.revoked_at_ms,
            superseded: binding.superseded,
            last_answer: binding.last_answer.map(|answer| UnlockAnswerView {
                at_ms: answer.at_ms,
                address: non_empty(answer.address),
                audit_sequence: answer.audit_sequence,
            }),
        }
    }
}

/// Converts a protobuf string, which is empty if it is absent, to an `Option`.
fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

impl NetworkUnlockView {
    /// Returns the bindings to show in human-readable output, which omits superseded bindings.
    pub fn listed(&self) -> impl Iterator<Item = &BindingView> {
        self.bindings.iter().filter(|binding| !binding.superseded)
    }

    /// Returns true if the volume has a binding that is not revoked.
    pub fn is_bound(&self, volume_id: &str) -> bool {
        self.bindings.iter().any(|binding| {
            let is_revoked = binding.revoked_at_ms != 0;
            binding.volume_id == volume_id && !is_revoked
        })
    }

    /// Appends the section of `holdfast device show`.
    pub(super) fn append_to(&self, output: TextOutput) -> TextOutput {
        let mut output = output.line("\nNetwork unlock").lines(self.notes.clone());
        for binding in self.listed() {
            output = binding.append_to(output);
        }
        output
    }
}

impl BindingView {
    /// Appends the binding's heading and its details.
    fn append_to(&self, output: TextOutput) -> TextOutput {
        let last_answer = match &self.last_answer {
            Some(answer) => format!("{} {}", time(answer.at_ms), answer.details()),
            None => "none".to_owned(),
        };
        let mut rows = vec![
            ("volume", format!("{} {}", self.volume_id, self.mount_point)),
            ("last reported", self.status_in_words()),
            ("requests", self.requests_in_words()),
            ("last answer", last_answer),
        ];

        let times = [
            ("created", self.created_at_ms),
            ("expiry", self.expires_at_ms),
            ("revoked", self.revoked_at_ms),
        ];
        for (name, ms) in times {
            let is_set = ms != 0;
            if is_set {
                rows.push((name, time(ms)));
            }
        }

        output.line(format!("binding {}", self.id)).key_values(rows)
    }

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
        match &self.address {
            Some(address) => format!("to {address} (audit record {})", self.audit_sequence),
            None => format!("(audit record {})", self.audit_sequence),
        }
    }
}

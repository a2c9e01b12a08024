//! Command fixtures for the disclosure controls.

use super::*;

/// A second administrator.
pub const RUTH: &str = "ruth";

/// Returns a command that replaces the policy of this revision with a modified default policy.
pub fn set_policy(revision: u64, change: impl FnOnce(&mut PolicyParts)) -> CommandBody {
    let mut parts = DisclosurePolicy::default().parts();
    change(&mut parts);
    let policy = DisclosurePolicy::new(parts).unwrap();
    CommandBody::SetDisclosurePolicy(SetDisclosurePolicy { revision, policy })
}

pub fn request_approval(p: u8) -> CommandBody {
    CommandBody::RequestApproval(RequestApproval {
        protector: protector(p),
        version: KeyVersion::NONE,
        reason: Reason::new("LOST_PIN", "").unwrap(),
        user: Some(user("eve")),
        ticket: name("INC-7"),
    })
}

pub fn approval_id(n: u64) -> ApprovalId {
    ApprovalId::new(n).unwrap()
}

pub fn decide_approval(n: u64, approve: bool) -> CommandBody {
    let reason = if approve { Text::default() } else { name("who is that?") };
    let approval = approval_id(n);
    CommandBody::DecideApproval(DecideApproval {
        approval,
        approve,
        reason,
        only_if_waiting: false,
    })
}

/// Returns a disclosure that uses an approval.
pub fn disclose_by(p: u8, approval: u64) -> CommandBody {
    let CommandBody::Disclose(disclose) = disclose_of(p, 0, Some("eve")) else { unreachable!() };
    CommandBody::Disclose(Disclose { approval: Some(approval_id(approval)), ..disclose })
}

pub fn start_mass_recovery(minutes: u64) -> CommandBody {
    let duration_ms = minutes * 60_000;
    let reason = name("the update of 19 July");
    CommandBody::StartMassRecovery(StartMassRecovery { duration_ms, reason })
}

impl Rig {
    /// Records a scheduled backup, which a shorter retention could destroy.
    pub fn store_backup(&mut self) {
        self.accept(node(1), CommandBody::BeginBackup(0));
        self.accept(node(1), CommandBody::FinishBackup(stored_file("backup", 1)));
    }

    /// Makes [`RUTH`] an administrator, and switches to two-person mode with her.
    pub fn enter_two_person_mode(&mut self) {
        if !self.machine.meta().mode.is_two_person() {
            self.accept(operator(ROOT), grant(RUTH, Role::Administrator));
            self.agree(CommandBody::SetMode(Mode::TwoPerson));
        }
    }

    /// Sends a command as [`ROOT`], and approves it as [`RUTH`] if it becomes a proposal.
    pub fn agree(&mut self, body: CommandBody) -> Accepted {
        match self.accept(operator(ROOT), body) {
            Accepted::Held(held) if held.needs_approval => {
                self.accept(operator(RUTH), CommandBody::ApproveChange(held.id))
            }
            accepted => accepted,
        }
    }

    /// Makes a command take effect: with two-person mode if it sets dual control, with the second
    /// administrator if it needs one, and after its waiting time if it has one.
    pub fn enact(&mut self, body: CommandBody) {
        if matches!(&body, CommandBody::SetDisclosurePolicy(set) if set.policy.has_dual_control()) {
            self.enter_two_person_mode();
        }

        if let Accepted::Held(held) = self.agree(body) {
            let wait_ms = held.effective_at.as_millis().saturating_sub(self.now);
            self.now += wait_ms;
            self.elapsed_ms = self.elapsed_ms.map(|elapsed_ms| elapsed_ms + wait_ms);

            self.accept(node(1), CommandBody::ApplyDueChanges);
            assert_eq!(self.last_audit().action, AuditAction::ChangeDue);
            assert_eq!(self.last_audit().outcome, AuditOutcome::Ok);
        }
    }
}

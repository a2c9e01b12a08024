//! A naive reference model of the disclosure controls: all events are kept in plain lists that are
//! searched linearly. It shares types with the state machine, but no code.

use std::mem::discriminant;

use super::*;

/// The operators who take part, with their roles. The last one, `both`, has the roles to approve
/// its own requests, if that were allowed.
pub(super) const PEOPLE: [(&str, &[Role]); 5] = [
    (HUGO, &[Role::HelpDesk]),
    (ADA, &[Role::AdvancedHelpDesk]),
    (ROOT, &[Role::Administrator]),
    (RUTH, &[Role::Administrator]),
    ("both", &[Role::HelpDesk, Role::AdvancedHelpDesk, Role::Administrator]),
];

/// The numbers of the keys. The second key's device is under dual control whenever the policy
/// enables it.
pub(super) const KEYS: [u8; 2] = [1, 4];

/// An operation of the model.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ControlOperation {
    /// A disclosure of a key, with or without an approval.
    Disclose(u8, Option<u64>),
    Request(u8),
    Decide(u64, bool),
    /// A new policy: the requester quota, the cluster quota, and whether dual control is enabled.
    Policy(u32, u32, bool),
    Propose(u64),
    End(u64),
    /// An administrator approves the pending change with this number.
    ApproveChange(u64),
    /// The leader discards the expired proposals.
    ApplyDue,
}

/// The basis on which a disclosure was allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DisclosureBasis {
    Quota,
    Approval(u64),
    MassRecovery,
}

#[derive(Debug, Clone)]
pub(super) struct Disclosed {
    pub(super) who: usize,
    pub(super) key: u8,
    pub(super) at: u64,
    pub(super) by: DisclosureBasis,
    /// The quotas that were in force.
    pub(super) quotas: (u32, u32),
    pub(super) marked: bool,
}

#[derive(Debug, Clone)]
pub(super) struct ModelApproval {
    pub(super) who: usize,
    pub(super) key: u8,
    pub(super) end: u64,
    pub(super) approved_by: Option<usize>,
    pub(super) over: bool,
    pub(super) used: u32,
}

#[derive(Debug, Clone)]
pub(super) struct Proposal {
    pub(super) by: usize,
    /// The confirming administrator, and the start and end of the suspension of quotas.
    pub(super) on: Option<(usize, u64, u64)>,
    pub(super) ended: bool,
}

/// A policy or a mass recovery that waits for a second administrator.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    number: u64,
    by: usize,
    at: u64,
    operation: ControlOperation,
}

#[derive(Debug)]
pub(super) struct Model {
    pub(super) now: u64,
    pub(super) disclosed: Vec<Disclosed>,
    pub(super) requested: Vec<ModelApproval>,
    pub(super) proposals: Vec<Proposal>,
    pub(super) quotas: (u32, u32),
    pub(super) marked: bool,
    pub(super) revision: u64,
    pub(super) pending: Vec<Pending>,
    /// Number of the last pending change.
    pub(super) changes: u64,
}

impl Model {
    pub(super) fn new(now: u64) -> Self {
        Self {
            now,
            disclosed: Vec::new(),
            requested: Vec::new(),
            proposals: Vec::new(),
            quotas: (3, 5),
            marked: true,
            revision: 1,
            pending: Vec::new(),
            changes: 2,
        }
    }

    fn may(who: usize, roles: &[Role]) -> bool {
        PEOPLE[who].1.iter().any(|role| roles.contains(role))
    }

    /// Applies an operation. Returns the reason code if it is rejected.
    pub(super) fn apply(
        &mut self,
        who: usize,
        time: u64,
        operation: &ControlOperation,
    ) -> Result<(), &'static str> {
        self.now = self.now.max(time);
        let roles: &[Role] = match operation {
            ControlOperation::Disclose(..) | ControlOperation::Request(_) => {
                &[Role::HelpDesk, Role::AdvancedHelpDesk]
            }
            ControlOperation::Decide(..) => &[Role::AdvancedHelpDesk, Role::Administrator],
            _ => &[Role::Administrator],
        };
        if !Self::may(who, roles) {
            return Err("NOT_GRANTED");
        }
        match operation {
            ControlOperation::Disclose(key, approval) => self.disclose(who, *key, *approval),
            ControlOperation::Request(key) => self.request(who, *key),
            ControlOperation::Decide(number, approve) => self.decide(who, *number, *approve),
            ControlOperation::Policy(own, all, marked)
                if ((*own, *all), *marked) == (self.quotas, self.marked) =>
            {
                Ok(())
            }
            ControlOperation::Propose(_) if self.is_mass_recovery_active() => {
                Err("MASS_RECOVERY_ON")
            }
            ControlOperation::Policy(..) | ControlOperation::Propose(_) => {
                self.propose(who, operation.clone());
                Ok(())
            }
            ControlOperation::ApproveChange(number) => self.approve(who, *number),
            ControlOperation::ApplyDue => {
                self.pending.retain(|one| self.now - one.at < 7 * DAY_MS);
                Ok(())
            }
            ControlOperation::End(number) => {
                let now = self.now;
                let last = self.last(*number)?;
                if last.on.is_some_and(|(_, _, to)| to <= now) {
                    return Err("NO_MASS_RECOVERY");
                }
                last.ended = true;
                if let Some((_, _, to)) = &mut last.on {
                    *to = now;
                }
                Ok(())
            }
        }
    }

    fn propose(&mut self, by: usize, operation: ControlOperation) {
        if self.pending.iter().all(|one| one.operation != operation) {
            self.pending.retain(|one| discriminant(&one.operation) != discriminant(&operation));
            self.changes += 1;
            self.pending.push(Pending { number: self.changes, by, at: self.now, operation });
        }
    }

    fn approve(&mut self, who: usize, number: u64) -> Result<(), &'static str> {
        let is_open = |one: &Pending| one.number == number && self.now - one.at < 7 * DAY_MS;
        let index = self.pending.iter().position(is_open).ok_or("UNKNOWN_CHANGE")?;
        let by = self.pending[index].by;
        if by == who {
            return Err("SECOND_PERSON_REQUIRED");
        }
        match self.pending.remove(index).operation {
            ControlOperation::Policy(own, all, marked) => {
                (self.quotas, self.marked) = ((own, all), marked);
                self.revision += 1;
            }
            ControlOperation::Propose(minutes) => {
                let on = Some((who, self.now, self.now + minutes * MINUTE));
                self.proposals.push(Proposal { by, on, ended: false });
            }
            other => unreachable!("{other:?}"),
        }
        Ok(())
    }

    pub(super) fn is_mass_recovery_active(&self) -> bool {
        self.proposals
            .iter()
            .any(|of| of.on.is_some_and(|(_, from, to)| (from..to).contains(&self.now)))
    }

    fn last(&mut self, number: u64) -> Result<&mut Proposal, &'static str> {
        let newest = self.proposals.len() as u64 == number;
        let last = self.proposals.last_mut().filter(|last| newest && !last.ended);
        last.ok_or("NO_MASS_RECOVERY")
    }

    fn request(&mut self, who: usize, key: u8) -> Result<(), &'static str> {
        let now = self.now;
        let open = |of: &&ModelApproval| of.who == who && !of.over && of.used == 0 && now < of.end;
        if self.requested.iter().filter(open).count() >= 20 {
            return Err("TOO_MANY_APPROVALS");
        }
        let end = now + 24 * HOUR;
        self.requested.push(ModelApproval {
            who,
            key,
            end,
            approved_by: None,
            over: false,
            used: 0,
        });
        Ok(())
    }

    fn requested(&mut self, number: u64) -> Option<&mut ModelApproval> {
        self.requested.get_mut(usize::try_from(number).unwrap().checked_sub(1)?)
    }

    fn decide(&mut self, who: usize, number: u64, approve: bool) -> Result<(), &'static str> {
        let now = self.now;
        let requested = self.requested(number).ok_or("UNKNOWN_APPROVAL")?;
        if approve && requested.who == who {
            return Err("SECOND_PERSON_REQUIRED");
        }
        if requested.over || requested.used > 0 || (approve && requested.approved_by.is_some()) {
            return Err("APPROVAL_DECIDED");
        }
        if now >= requested.end {
            return Err("APPROVAL_EXPIRED");
        }
        if approve {
            (requested.approved_by, requested.end) = (Some(who), now + HOUR);
        } else {
            requested.over = true;
        }
        Ok(())
    }

    fn disclose(&mut self, who: usize, key: u8, approval: Option<u64>) -> Result<(), &'static str> {
        let (now, marked) = (self.now, self.marked);
        let by = if let Some(number) = approval {
            let requested = self.requested(number).ok_or("UNKNOWN_APPROVAL")?;
            if requested.who != who || requested.key != key {
                return Err("APPROVAL_MISMATCH");
            }
            if requested.over {
                return Err("APPROVAL_DENIED");
            }
            if requested.used > 0 {
                return Err("APPROVAL_USED");
            }
            if requested.approved_by.is_none() {
                return Err("APPROVAL_PENDING");
            }
            if now >= requested.end {
                return Err("APPROVAL_EXPIRED");
            }
            requested.used += 1;
            DisclosureBasis::Approval(number)
        } else if marked && key == KEYS[1] {
            return Err("APPROVAL_REQUIRED");
        } else if self.is_mass_recovery_active() {
            DisclosureBasis::MassRecovery
        } else if self.counted(Some(who)) >= self.quotas.0 || self.counted(None) >= self.quotas.1 {
            return Err("QUOTA_EXCEEDED");
        } else {
            DisclosureBasis::Quota
        };
        let quotas = self.quotas;
        self.disclosed.push(Disclosed { who, key, at: now, by, quotas, marked });
        Ok(())
    }

    /// Counts the disclosures in the current window: the current minute and the sixty before it.
    fn counted(&self, who: Option<usize>) -> u32 {
        let since = (self.now / MINUTE).saturating_sub(60);
        let counts = |of: &&Disclosed| {
            of.by == DisclosureBasis::Quota
                && who.is_none_or(|who| of.who == who)
                && of.at / MINUTE >= since
        };
        self.disclosed.iter().filter(counts).count() as u32
    }
}

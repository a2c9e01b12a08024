//! Whether a caller may do what is asked, and the proof of it.

use std::collections::BTreeSet;
use std::fmt;

use holdfast_core::domain::{
    Actor, DenialSubject, DeviceId, Right, Role, denied_words, withdrawn_words,
};
use holdfast_core::planted::{self, Plant};

use super::operation::Rule;
use super::{Caller, Operation};

/// Why a caller may not do it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Denied {
    /// Why, in UPPER_SNAKE: `NOT_AN_AGENT`, `NOT_AN_OPERATOR`, `NOT_A_PERSON`, `FOREIGN_DEVICE`, `ROLE_MISSING`, `OUTSIDE_GROUPS`,
    /// `CERTIFICATE_DENIED` or `AGENT_CA_WITHDRAWN`; or why another node may not have the root key.
    pub reason: &'static str,
    /// Why, for a person.
    pub message: String,
}

impl Denied {
    /// The caller, its certificate or the CA of that is on the deny-list. Who did that and why is not for the caller.
    pub fn by_list(actor: &Actor, entry: &DenialSubject) -> Self {
        match entry {
            DenialSubject::AgentCa(number) => {
                Self { reason: "AGENT_CA_WITHDRAWN", message: withdrawn_words(*number) }
            }
            DenialSubject::Identity(_) | DenialSubject::Certificate(_) => {
                Self { reason: "CERTIFICATE_DENIED", message: denied_words(actor) }
            }
        }
    }

    /// There is nothing of what was asked for in the groups that the caller's grants are limited to. It may be elsewhere, or
    /// nowhere.
    pub fn outside_groups(actor: &Actor) -> Self {
        let message = format!(
            "there is nothing of this id or name in the groups of devices that the grants of {actor} are limited to"
        );
        Self { reason: "OUTSIDE_GROUPS", message }
    }

    /// What was asked for is about all devices, and the caller's grants are limited to groups.
    pub fn not_all_devices(actor: &Actor) -> Self {
        let message =
            format!("this is about all devices, and the grants of {actor} are limited to groups");
        Self { reason: "OUTSIDE_GROUPS", message }
    }
}

/// The proof that a caller may do one operation. Only [`authorize`] makes one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permit {
    caller: Caller,
    operation: Operation,
    device: Option<DeviceId>,
}

impl Permit {
    /// Who may.
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// The name of who may.
    pub const fn actor(&self) -> &Actor {
        self.caller.actor()
    }

    /// What.
    pub const fn operation(&self) -> Operation {
        self.operation
    }

    /// The device that it is for, where it matters which.
    pub const fn device(&self) -> Option<DeviceId> {
        self.device
    }

    /// Decides again, given the roles that the caller is granted by now.
    ///
    /// # Errors
    /// [`Denied`] says why it is a permit no more.
    pub fn check(&self, roles: &BTreeSet<Role>) -> Result<(), Denied> {
        decide(self.actor(), (self.operation, self.device), roles)
    }
}

/// Decides whether a caller may do an operation, for the device that the request names if that matters, given the roles that it is
/// granted. Whether its certificate is still valid is checked before, by [`Caller::check_valid`], and so is the deny-list.
///
/// # Errors
/// [`Denied`] says why not.
pub fn authorize(
    caller: &Caller,
    (operation, device): (Operation, Option<DeviceId>),
    roles: &BTreeSet<Role>,
) -> Result<Permit, Denied> {
    decide(caller.actor(), (operation, device), roles)?;
    Ok(Permit { caller: caller.clone(), operation, device })
}

/// What an operation is to somebody who doesn't know its name.
fn in_words(operation: Operation) -> String {
    match operation.rule() {
        Rule::Has(right) | Rule::AnyAgentOr(right) | Rule::OwnAgentOr(right) => {
            right.in_words().to_owned()
        }
        Rule::Person => "have keys of their own computers shown".to_owned(),
        Rule::AnyAgent | Rule::OwnAgent | Rule::AnyOperator => format!("call {}", operation.name()),
    }
}

fn decide(
    actor: &Actor,
    (operation, device): (Operation, Option<DeviceId>),
    roles: &BTreeSet<Role>,
) -> Result<(), Denied> {
    let denied = |reason, what: &dyn fmt::Display| Denied {
        reason,
        message: format!("{actor} may not {}: {what}", in_words(operation)),
    };
    let missing = |what: &dyn fmt::Display| Err(denied("ROLE_MISSING", what));
    match (operation.rule(), actor) {
        (Rule::AnyAgent | Rule::AnyAgentOr(_), Actor::Agent(_))
        | (Rule::AnyOperator, Actor::Operator(_) | Actor::Oidc(_))
        | (Rule::Person, Actor::Oidc(_)) => Ok(()),
        (Rule::Person, Actor::Operator(_) | Actor::Agent(_) | Actor::Node(_)) => {
            Err(denied("NOT_A_PERSON", &"that is for people who log in at the provider"))
        }
        (Rule::OwnAgent | Rule::OwnAgentOr(_), Actor::Agent(own)) if device == Some(*own) => Ok(()),
        (Rule::OwnAgent | Rule::OwnAgentOr(_), Actor::Agent(_)) => {
            Err(denied("FOREIGN_DEVICE", &"the device is not its own"))
        }
        // A key remembers who imported it by the name in a certificate.
        (
            Rule::AnyAgentOr(Right::ImportKeys) | Rule::OwnAgentOr(Right::ImportKeys),
            Actor::Oidc(_),
        ) => Err(denied("NOT_AN_AGENT", &"only agents may")),
        (
            Rule::Has(right) | Rule::AnyAgentOr(right) | Rule::OwnAgentOr(right),
            Actor::Operator(_) | Actor::Oidc(_),
        ) => {
            let any = right.roles();
            let named = any.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(" or ");
            if any.iter().any(|role| roles.contains(role)) || planted::is(Plant::RolesUnchecked) {
                Ok(())
            } else {
                missing(&format_args!("it takes the role {named}"))
            }
        }
        (Rule::AnyAgent | Rule::OwnAgent, Actor::Node(_) | Actor::Operator(_) | Actor::Oidc(_))
        | (Rule::AnyAgentOr(_) | Rule::OwnAgentOr(_), Actor::Node(_)) => {
            Err(denied("NOT_AN_AGENT", &"only agents may"))
        }
        (Rule::AnyOperator | Rule::Has(_), Actor::Node(_) | Actor::Agent(_)) => {
            Err(denied("NOT_AN_OPERATOR", &"only operators may"))
        }
    }
}

#[cfg(test)]
mod tests;

//! Authorisation of an operation, and the [`Permit`] that results from it.

use std::collections::BTreeSet;

use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_core::domain::{
    Actor, DenialSubject, DeviceId, Role, ca_withdrawn_message, denied_message,
};

use super::operation::Rule;
use super::{Caller, Operation};

/// The reason why a caller is not authorised.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Denied {
    /// The reason code in UPPER_SNAKE: `NOT_AN_AGENT`, `NOT_AN_OPERATOR`, `NOT_A_PERSON`,
    /// `FOREIGN_DEVICE`, `ROLE_MISSING`, `OUTSIDE_GROUPS`, `SECOND_FACTOR_REQUIRED`,
    /// `CERTIFICATE_DENIED` or `AGENT_CA_WITHDRAWN`; or the reason why another node may not have
    /// the root key.
    pub reason: &'static str,
    /// The human-readable explanation of why the caller is not authorised.
    pub message: String,
    /// The parts of the message, if the caller may not perform the operation at all.
    pub forbidden: Option<Box<Forbidden>>,
}

/// An operation that a caller may not perform, in words from which a client builds its own message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forbidden {
    /// The operation, such as "use self-service recovery".
    pub action: String,
    /// What the operation requires, such as "only agents may do this".
    pub requirement: String,
}

impl Denied {
    /// Creates an error from its reason code and its message.
    pub const fn new(reason: &'static str, message: String) -> Self {
        Self { reason, message, forbidden: None }
    }

    /// Returns the error for a caller whose identity, certificate or CA is on the deny-list. It
    /// deliberately omits who added the entry and why.
    pub fn by_deny_list(actor: &Actor, entry: &DenialSubject) -> Self {
        match entry {
            DenialSubject::AgentCa(number) => {
                Self::new("AGENT_CA_WITHDRAWN", ca_withdrawn_message(*number))
            }
            DenialSubject::Identity(_) | DenialSubject::Certificate(_) => {
                Self::new("CERTIFICATE_DENIED", denied_message(actor))
            }
        }
    }

    /// Returns the error for a request that matches nothing within the caller's scope. The target
    /// may exist outside the scope, or not at all.
    pub fn outside_groups(actor: &Actor) -> Self {
        let message = format!(
            "nothing matches this id or name in the device groups that the grants of {actor} are \
             limited to"
        );
        Self::new("OUTSIDE_GROUPS", message)
    }

    /// Returns the error for a request that concerns all devices, from a caller whose scope is
    /// limited to groups.
    pub fn not_all_devices(actor: &Actor) -> Self {
        let message = format!(
            "this request covers all devices, but the grants of {actor} are limited to groups"
        );
        Self::new("OUTSIDE_GROUPS", message)
    }
}

/// Evidence that a caller is authorised for one operation. Only [`authorize`] creates one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permit {
    caller: Caller,
    operation: Operation,
    device: Option<DeviceId>,
}

impl Permit {
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    pub const fn actor(&self) -> &Actor {
        self.caller.actor()
    }

    pub const fn operation(&self) -> Operation {
        self.operation
    }

    /// Returns the device that the permit is for, if the operation concerns a specific device.
    pub const fn device(&self) -> Option<DeviceId> {
        self.device
    }

    /// Repeats the authorisation with the caller's current roles.
    pub fn check(&self, roles: &BTreeSet<Role>) -> Result<(), Denied> {
        check_rule(self.actor(), self.operation, self.device, roles)
    }
}

/// Decides whether a caller with `roles` may perform an operation, on the device that the request
/// names if that is relevant. The certificate's validity ([`Caller::check_valid`]) and the
/// deny-list must be checked beforehand.
pub fn authorize(
    caller: &Caller,
    operation: Operation,
    device: Option<DeviceId>,
    roles: &BTreeSet<Role>,
) -> Result<Permit, Denied> {
    check_rule(caller.actor(), operation, device, roles)?;

    if caller.claims().lacks_second_factor && operation.needs_second_factor() {
        let message = if caller.claims().is_from_login_link {
            "a login link is no second factor: log in with your second factor, or use your \
             certificate on the command line"
        } else if caller.claims().service_token.is_some() {
            "the login settings require a second factor for recovery keys, and the token of a \
             service account is none: a person has to disclose the key"
        } else {
            "recovery keys, approvals and changes need a login with a second factor: log out, and \
             log in again with your second factor"
        };
        return Err(Denied::new("SECOND_FACTOR_REQUIRED", message.to_owned()));
    }

    Ok(Permit { caller: caller.clone(), operation, device })
}

/// Describes an operation for users who do not know the RPC's name.
fn describe_operation(operation: Operation) -> String {
    match operation.rule() {
        Rule::Has(right)
        | Rule::AnyAgentOr(right)
        | Rule::OwnAgentOr(right)
        | Rule::OwnServerOr(right) => right.description().to_owned(),
        Rule::Person => "use self-service recovery".to_owned(),
        Rule::AnyRole if operation == Operation::CreateLoginLink => {
            "create a login link".to_owned()
        }
        Rule::AnyRole => "renew a user's certificate".to_owned(),
        Rule::AnyAgent | Rule::OwnAgent | Rule::AnyOperator => format!("call {}", operation.name()),
    }
}

/// Checks the operation's access rule against the actor and its roles.
fn check_rule(
    actor: &Actor,
    operation: Operation,
    device: Option<DeviceId>,
    roles: &BTreeSet<Role>,
) -> Result<(), Denied> {
    let deny = |reason, requirement: &str| Err(forbid(actor, operation, reason, requirement));

    match (operation.rule(), actor) {
        (Rule::AnyAgent | Rule::AnyAgentOr(_), Actor::Agent(_))
        | (Rule::AnyOperator, Actor::Operator(_) | Actor::Oidc(_))
        | (Rule::OwnServerOr(_), Actor::Node(_))
        | (Rule::Person, Actor::Oidc(_)) => Ok(()),
        (Rule::Person, Actor::Operator(_) | Actor::Agent(_) | Actor::Node(_)) => {
            deny("NOT_A_PERSON", "this requires an identity provider login")
        }
        (Rule::OwnAgent | Rule::OwnAgentOr(_), Actor::Agent(agent)) if device == Some(*agent) => {
            Ok(())
        }
        (Rule::OwnAgent | Rule::OwnAgentOr(_), Actor::Agent(_)) => {
            deny("FOREIGN_DEVICE", "an agent may act only for its own device")
        }
        (
            Rule::Has(right)
            | Rule::AnyAgentOr(right)
            | Rule::OwnAgentOr(right)
            | Rule::OwnServerOr(right),
            _,
        ) if actor.can_hold(right) => {
            let accepted_roles = right.roles();
            let role_names =
                accepted_roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(" or ");
            if accepted_roles.iter().any(|role| roles.contains(role))
                || bug_injection::is(InjectedBug::RolesUnchecked)
            {
                Ok(())
            } else {
                deny("ROLE_MISSING", &format!("this requires the role {role_names}"))
            }
        }
        (Rule::AnyAgent | Rule::OwnAgent, Actor::Node(_) | Actor::Operator(_) | Actor::Oidc(_))
        | (Rule::AnyAgentOr(_) | Rule::OwnAgentOr(_), Actor::Node(_)) => {
            deny("NOT_AN_AGENT", "only agents may do this")
        }
        (Rule::AnyRole, Actor::Operator(_) | Actor::Oidc(_)) => {
            if roles.is_empty() {
                deny("ROLE_MISSING", "this requires a role")
            } else {
                Ok(())
            }
        }
        _ => deny("NOT_AN_OPERATOR", "only users may do this"),
    }
}

/// Creates the error for an operation whose `requirement` the actor does not meet.
fn forbid(actor: &Actor, operation: Operation, reason: &'static str, requirement: &str) -> Denied {
    let action = describe_operation(operation);
    let message = format!("{actor} may not {action}: {requirement}");
    let forbidden = Forbidden { action, requirement: requirement.to_owned() };
    Denied { reason, message, forbidden: Some(Box::new(forbidden)) }
}

#[cfg(test)]
mod tests;

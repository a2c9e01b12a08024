//! Renewal keys for servers and users, and the expiry of the users' certificates.

use std::collections::BTreeMap;

use holdfast_auth::{Caller, Denied, Permit};
use holdfast_core::crypto::{RenewalKey, RenewalPeriod, ServerSecrets};
use holdfast_core::domain::{
    Actor, AuditDetails, Detail, Expiry, FieldError, OperatorName, RequestId, Right,
};
use holdfast_state::{CommandBody, StoreError, query};

use crate::{Context, SeenCertificate, ServiceError, Usage};

/// The operation name in the audit record of a server's refused request.
const NODE_OPERATION: &str = "GetRenewalKey";

/// A user whose certificate is due for renewal.
#[derive(Debug)]
pub struct DueOperator {
    /// The user.
    pub name: OperatorName,
    /// Where the certificate was seen.
    pub usage: Usage,
    /// The expiry of the certificate.
    pub expiry: Expiry,
}

/// The latest expiries among the certificates of one user.
struct LatestExpiries {
    /// The latest expiry among all certificates.
    latest: Expiry,
    /// The latest expiry among the certificates that were seen in a browser.
    in_browser: Option<Expiry>,
}

impl Context {
    /// Returns the renewal key for another server's certificate, which may have expired.
    ///
    /// The decision uses only the local state, because it must work without a quorum: there is none
    /// while the certificates of two servers are expired.
    pub async fn node_renewal_key(
        &self,
        caller: &Caller,
        secrets: Option<&ServerSecrets>,
    ) -> Result<RenewalKey, ServiceError> {
        self.refuse_denied(caller, NODE_OPERATION)?;

        let query_members = false;
        let members = self.consensus().statuses(query_members).await.members;
        let member = members
            .iter()
            .map(|status| status.member.id)
            .find(|id| *caller.actor() == Actor::Node(*id));
        let secrets = secrets.ok_or_else(no_secrets)?;
        let secret = member.and_then(|id| secrets.of_node(id));

        let (Some(secret), Some(certificate)) = (secret, caller.certificate()) else {
            let reason = "NOT_A_MEMBER";
            self.count_denied(caller.origin(), NODE_OPERATION, reason);
            let message = format!("{} is not another member of the cluster", caller.actor());
            return Err(Denied::new(reason, message).into());
        };

        Ok(secret.key(certificate.fingerprint, RenewalPeriod::at(self.now())))
    }

    /// Returns the renewal key for a user's certificate, once the audit record is committed.
    pub async fn operator_renewal_key(
        &self,
        permit: &Permit,
        request_id: RequestId,
        secrets: Option<&ServerSecrets>,
    ) -> Result<RenewalKey, ServiceError> {
        let (Actor::Operator(_), Some(certificate)) =
            (permit.actor(), permit.caller().certificate())
        else {
            let problem = "only a certificate can be renewed: call without an access token";
            return Err(FieldError::new("authorization", problem).into());
        };

        let secret = secrets.ok_or_else(no_secrets)?.of_operators();
        let fingerprint = certificate.fingerprint;
        let period = RenewalPeriod::at(self.now());

        // The audit details omit the period, so that a retry in the next period is still the same
        // command.
        let details = AuditDetails::of(Detail::Certificate, fingerprint);
        self.propose(permit, request_id, CommandBody::RenewOperator { details }).await?;
        Ok(secret.key(fingerprint, period))
    }

    /// Returns the users who have a role and need to renew a certificate. A user is listed if their
    /// latest certificate is due, or if their latest certificate in a browser is due. Denied
    /// certificates are ignored. An expired certificate in a browser is also ignored if the user
    /// has a later certificate, so that a user who has stopped using a browser is not listed
    /// permanently.
    pub fn due_operators(&self) -> Result<Vec<DueOperator>, ServiceError> {
        let store = self.consensus().state_store();
        let now = self.now();

        let mut by_user = BTreeMap::<OperatorName, LatestExpiries>::new();
        for (seen, expiry) in self.operator_certificates().all() {
            let SeenCertificate { name, fingerprint, usage } = seen;
            let actor = Actor::Operator(name.clone());
            if query::denial_of(store, &actor, Some(fingerprint.into()))?.is_none() {
                let expiries = by_user
                    .entry(name)
                    .or_insert(LatestExpiries { latest: expiry, in_browser: None });
                expiries.latest = expiry.max(expiries.latest);
                if usage == Usage::Browser {
                    expiries.in_browser = expiries.in_browser.max(Some(expiry));
                }
            }
        }

        let mut due = Vec::new();
        for (name, LatestExpiries { latest, in_browser }) in by_user {
            let (usage, expiry) = if let Some(expiry) = in_browser
                && expiry.is_due(now)
                && (now <= expiry.not_after || expiry == latest)
            {
                (Usage::Browser, expiry)
            } else {
                (Usage::Any, latest)
            };

            if expiry.is_due(now) && !query::roles_of(store, &name)?.is_empty() {
                due.push(DueOperator { name, usage, expiry });
            }
        }

        Ok(due)
    }

    /// Returns [`Context::due_operators`] if the holder of `permit` may list the users, and nothing
    /// otherwise.
    pub fn due_operators_for(&self, permit: &Permit) -> Result<Vec<DueOperator>, ServiceError> {
        let roles = self.roles(permit.caller())?;
        let may_list = Right::ReadGrants.roles().iter().any(|role| roles.contains(role));
        if may_list { self.due_operators() } else { Ok(Vec::new()) }
    }

    /// Discards the certificates of users who have no role any more. Does nothing while the local
    /// state is outdated, because it may then lack a grant.
    pub fn forget_former_operators(&self) -> Result<(), StoreError> {
        if self.check_fresh().is_err() {
            return Ok(());
        }

        for certificate in self.operator_certificates().all().into_keys() {
            if query::roles_of(self.consensus().state_store(), &certificate.name)?.is_empty() {
                self.operator_certificates().remove(&certificate);
            }
        }
        Ok(())
    }
}

fn no_secrets() -> FieldError {
    let problem = "this server's key file has no renewal secrets: issue its certificate with \
         `holdfast cert issue node`";
    FieldError::new("tls.key", problem)
}

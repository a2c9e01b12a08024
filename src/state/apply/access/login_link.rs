//! Login links, with which the holder of a certificate starts a portal session in a browser that
//! does not have the certificate.
//!
//! A link is stored among the sessions, so that a denial, an erasure, a change of the login
//! settings and a correction of the clock affect it as they affect a session.

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, LoginClaims, SettingGroup,
};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{session_from, settings_from};
use crate::records::{RememberedResponse, Session, keys};
use crate::{Accepted, CreateLoginLink, Rejection, Table, UseLoginLink, codec};

impl Batch<'_> {
    /// Stores a login link. `changed` in the response is false for a retry, which must not store a
    /// second link with the same secret.
    pub(in crate::apply) fn create_login_link(
        &mut self,
        context: &Context<'_>,
        link: &CreateLoginLink,
    ) -> RuleResult<Accepted> {
        let command = context.command;
        let presents_certificate = matches!(command.actor, Actor::Operator(_))
            && command.certificate == Some(link.certificate.first.into())
            && !command.claims.is_from_login_link;
        if !presents_certificate {
            let actor = command.actor.clone();
            let action = AuditAction::LoginLink;
            return Err(Rejection::NotGranted { actor, action }.into());
        }

        if self.earlier_request(context)?.is_some() {
            return Ok(Accepted::Done { changed: false });
        }

        self.sweep_sessions()?;

        let record = Session {
            number: context.position.index,
            digest: link.digest,
            person: command.actor.clone(),
            claims: LoginClaims { is_from_login_link: true, ..LoginClaims::default() },
            accounts: Vec::new(),
            has_role: false,
            begun_at: self.meta.time,
            renewed_at: self.meta.time,
            certificate: Some(link.certificate),
            is_unused_link: true,
            has_changed_login: false,
        };
        self.txn.put(Table::Sessions, &keys::sequence(record.number), codec::encode(&record))?;

        self.record(context, AuditAction::LoginLink, AuditOutcome::Ok, command.body.audit_fields());
        self.remember(context, RememberedResponse::Body)?;
        Ok(Accepted::Done { changed: true })
    }

    /// Replaces a login link with a session. `changed` in the response is false if the link is
    /// unknown, used or expired.
    pub(in crate::apply) fn use_login_link(
        &mut self,
        context: &Context<'_>,
        link_use: &UseLoginLink,
    ) -> RuleResult<Accepted> {
        let now = self.meta.time;
        let link = session_from(&self.txn, link_use.number)?.filter(|link| {
            link.is_unused_link
                && link.digest == link_use.digest
                && link.person == context.command.actor
                && now < link.ends_at()
        });
        let Some(link) = link else { return Ok(Accepted::Done { changed: false }) };

        // The flag reflects the current login settings. If the settings change later, the flag is
        // updated in the stored session.
        let lacks_second_factor =
            settings_from(&self.txn, &[SettingGroup::Login])?.requires_second_factor();
        let session = Session {
            number: context.position.index,
            digest: link_use.session_digest,
            claims: LoginClaims { lacks_second_factor, ..link.claims },
            begun_at: now,
            renewed_at: now,
            is_unused_link: false,
            ..link
        };

        self.txn.remove(Table::Sessions, &keys::sequence(link_use.number))?;
        self.txn.put(Table::Sessions, &keys::sequence(session.number), codec::encode(&session))?;

        let certificate = session.certificate.map(|certificate| certificate.first);
        let details = AuditDetails::of(Detail::Event, AuditCode::LoginLinkUsed)
            .with_all(Detail::Certificate, certificate);
        self.record(context, AuditAction::Login, AuditOutcome::Ok, details.into());
        Ok(Accepted::Done { changed: true })
    }
}

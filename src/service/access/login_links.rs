//! Login links: the holder of a certificate creates one on the command line, and a browser
//! exchanges it for a portal session of the same user.

use std::net::SocketAddr;

use holdfast_auth::{KeyKind, Permit, SessionKey};
use holdfast_core::domain::{Actor, FieldError, RequestId};
use holdfast_state::{Accepted, CommandBody, CreateLoginLink, Session, UseLoginLink, query};

use super::sessions::{LOGIN_OPERATION, caller_of};
use crate::context::new_request_id;
use crate::proposing::Proposer;
use crate::{Context, ServiceError};

impl Context {
    /// Stores a login link with the hash of its secret, and returns its record.
    ///
    /// # Errors
    /// Fails unless the caller has presented a certificate, and no access token.
    pub async fn create_login_link(
        &self,
        permit: &Permit,
        request_id: RequestId,
        digest: [u8; 32],
    ) -> Result<Session, ServiceError> {
        let certificate = permit.caller().user_certificate().ok_or_else(|| {
            let problem =
                "only a certificate can create a login link: call without an access token";
            FieldError::new("authorization", problem)
        })?;

        let body = CommandBody::CreateLoginLink(CreateLoginLink { digest, certificate });
        let change = self.change(permit, request_id, body).await?;
        self.wait_applied(change.position).await?;

        let number = change.position.index;
        let link = if change.changed {
            query::session(self.consensus().state_store(), number)?
        } else {
            // This request is a retry. Its first attempt stored the link under an earlier log
            // index, so search for the link by its digest.
            self.scan(move |store| query::login_link(store, &digest, number)).await?
        };

        let problem = "belongs to a link that is no longer valid: create another link";
        Ok(link.ok_or_else(|| FieldError::new("request_id", problem))?)
    }

    /// Exchanges the login link `NUMBER.HEX_SECRET` of `user` for a session. Returns `None` if the
    /// link is unknown, used or expired, or belongs to another user.
    pub async fn use_login_link(
        &self,
        user: &Actor,
        link: &str,
        remote: SocketAddr,
    ) -> Result<Option<SessionKey>, ServiceError> {
        let Ok(mut link) = link.parse::<SessionKey>() else { return Ok(None) };
        link.kind = KeyKind::LoginLink;
        let now = self.cluster_time();

        // Validate the link before proposing. Anybody can send an invalid link, so it must not
        // cause a log entry.
        let Some(record) = self.stored_session(&link).await? else { return Ok(None) };
        if record.person != *user || now >= record.ends_at() {
            return Ok(None);
        }
        let Some(caller) = caller_of(record, now) else { return Ok(None) };

        let caller = caller.with_address(remote);
        caller.check_valid(self.now())?;
        self.refuse_denied(&caller, LOGIN_OPERATION)?;

        let key = SessionKey::generate(KeyKind::Internal);
        let number = link.number;
        let digest = link.digest();
        let session_digest = key.digest();
        let body = CommandBody::UseLoginLink(UseLoginLink { number, digest, session_digest });
        let proposer = Proposer::for_caller(&caller, LOGIN_OPERATION);
        let answer = self.propose_as(proposer, new_request_id(), body).await?;

        let is_used = matches!(answer.accepted, Accepted::Done { changed: true });
        Ok(is_used.then(|| key.with_number(answer.position.index)))
    }
}

//! The tokens of service accounts. An account has no record of its own: it exists while it has a
//! grant.

use holdfast_core::domain::{
    Actor, AuditAction, AuditDetails, AuditOutcome, Detail, OperatorName, Right, Timestamp,
    TokenId, limits,
};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{last_known_grants, service_token_from, service_tokens_from};
use crate::records::{ServiceToken, keys};
use crate::{Accepted, Rejection, StoreError, Table, codec};

/// Returns the audit details that name a token and its account.
pub(in crate::apply) fn details(account: &OperatorName, id: TokenId) -> AuditDetails {
    AuditDetails::of(Detail::Identity, Actor::Service(account.clone())).with(Detail::Token, id)
}

impl Batch<'_> {
    /// Stores a token. Its lifetime begins now, even if the command has waited for an approval.
    pub(in crate::apply) fn issue_service_token(
        &mut self,
        context: &Context<'_>,
        account: &OperatorName,
        digest: [u8; 32],
        ttl_ms: u64,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }
        if !self.is_active_account(account)? {
            return Err(Rejection::UnknownServiceAccount(Actor::Service(account.clone())).into());
        }

        let now = self.meta.time;
        let ttl_ms = ttl_ms.min(*limits::SERVICE_TOKEN_TTL_MS.end());
        let token = ServiceToken {
            account: account.clone(),
            digest,
            issued_by: context.command.actor.clone(),
            certificate: context.command.certificate.map(|presented| presented.fingerprint),
            issued_at: now,
            expires_at: Timestamp::from_millis(now.as_millis().saturating_add(ttl_ms)),
        };
        if service_token_from(&self.txn, token.id())?.is_some() {
            return Err(Rejection::TokenExists.into());
        }

        let (valid_tokens, expired_tokens): (Vec<_>, Vec<_>) =
            service_tokens_from(&self.txn)?.into_iter().partition(|stored| now < stored.expires_at);
        if valid_tokens.len() >= limits::MAX_SERVICE_TOKENS {
            return Err(Rejection::TooManyServiceTokens(valid_tokens.len()).into());
        }

        for old in expired_tokens {
            self.txn.remove(Table::Controls, &keys::service_token(old.id()))?;
        }
        self.txn.put(Table::Controls, &keys::service_token(token.id()), codec::encode(&token))?;

        self.finish_effective_change(context)
    }

    pub(in crate::apply) fn revoke_service_token(
        &mut self,
        context: &Context<'_>,
        id: TokenId,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }

        let token = service_token_from(&self.txn, id)?.ok_or(Rejection::UnknownServiceToken)?;
        self.txn.remove(Table::Controls, &keys::service_token(id))?;
        self.finish_change_with(context, true, details(&token.account, id).into())
    }

    /// Revokes the tokens that `is_affected` selects, with an audit record for each.
    pub(in crate::apply) fn end_service_tokens(
        &mut self,
        context: &Context<'_>,
        is_affected: impl Fn(&ServiceToken) -> bool,
    ) -> Result<(), StoreError> {
        for token in service_tokens_from(&self.txn)?.into_iter().filter(is_affected) {
            self.txn.remove(Table::Controls, &keys::service_token(token.id()))?;
            let fields = details(&token.account, token.id()).into();
            self.record(context, AuditAction::ServiceTokenRevoke, AuditOutcome::Ok, fields);
        }
        Ok(())
    }

    /// Returns whether a service account has a role and is not denied.
    pub(super) fn is_active_account(&self, account: &OperatorName) -> Result<bool, StoreError> {
        let account = Actor::Service(account.clone());
        Ok(!last_known_grants(&self.txn, &account)?.is_empty() && !self.is_denied(&account)?)
    }
}

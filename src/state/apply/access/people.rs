//! The links between the credentials of a person, and the records of the logins that were used.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{Actor, DAY_MS, Right, limits};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{credentials_from, known_login_from, person_from, provider_digest_from};
use crate::records::{KnownLogin, Person, keys};
use crate::{Accepted, Command, CommandBody, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    /// Declares that `credentials` are all the credentials of one person. Any other credential that
    /// was linked to them loses its link record. Otherwise a leftover certificate would look like a
    /// person who is known to have no login.
    pub(in crate::apply) fn link(
        &mut self,
        context: &Context<'_>,
        credentials: &BTreeSet<Actor>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }

        let provider = provider_digest_from(&self.txn)?;
        let mut linked_credentials = BTreeSet::new();
        let mut changed = false;
        for credential in credentials {
            let person = person_from(&self.txn, credential)?;
            let link_differs = person.is_none_or(|person| {
                person.credentials != *credentials || person.provider != provider
            });
            if link_differs {
                changed = true;
            }
            linked_credentials.extend(credentials_from(&self.txn, credential)?);
        }

        if !changed {
            return self.finish_ineffective_change(context);
        }

        // The links of a denied credential must not change. A new link would extend the denial to
        // other credentials, possibly the last administrator's. Removing a link would lift the
        // denial for some of the person's credentials.
        for credential in credentials {
            if self.is_denied(credential)? {
                return Err(Rejection::LinkDenied(credential.clone()).into());
            }
        }

        for credential in linked_credentials.difference(credentials) {
            self.txn.remove(Table::Controls, &keys::person(credential))?;
        }
        self.put_link(credentials)?;

        self.finish_effective_change(context)
    }

    /// Writes the link of one person for the current identity provider, without any check.
    pub(in crate::apply) fn put_link(
        &mut self,
        credentials: &BTreeSet<Actor>,
    ) -> Result<(), StoreError> {
        let provider = provider_digest_from(&self.txn)?;
        let person = codec::encode(&Person { credentials: credentials.clone(), provider });
        for credential in credentials {
            self.txn.put(Table::Controls, &keys::person(credential), person.clone())?;
        }
        Ok(())
    }

    /// Stores the names, groups and accounts with which the login of an accepted command was used.
    /// An unchanged record is written at most once a day. The use of a login link counts as a login
    /// of its certificate.
    pub(in crate::apply) fn record_login(
        &mut self,
        context: &Context<'_>,
    ) -> Result<(), StoreError> {
        let Command { actor, claims, body, .. } = context.command;
        // A released change and the end of a session carry claims from an earlier time, which must
        // not overwrite the record.
        let is_outdated = context.is_released || matches!(body, CommandBody::EndSession(_));
        let is_login =
            matches!(actor, Actor::Oidc(_)) || matches!(body, CommandBody::UseLoginLink(_));
        if !is_login || is_outdated {
            return Ok(());
        }

        let old = known_login_from(&self.txn, actor)?.unwrap_or_default();
        let mut new = KnownLogin {
            display_name: claims.display_name.clone(),
            account_name: claims.account_name.clone(),
            groups: claims.groups.clone(),
            ..old.clone()
        };

        let accounts = if let CommandBody::KeepSession(keep) = body {
            keep.accounts.as_slice()
        } else if let CommandBody::DiscloseOwn(self_service) = body {
            self_service.accounts.as_slice()
        } else {
            &[]
        };

        // Move the command's accounts to the front, so that truncation drops the accounts that were
        // seen least recently.
        new.accounts.retain(|account| !accounts.contains(account));
        new.accounts.splice(..0, accounts.iter().rev().cloned());
        new.accounts.truncate(limits::MAX_DEVICE_USERS);

        // Keep the index of the logins that belong to at least one group up to date.
        match (old.groups.is_empty(), new.groups.is_empty()) {
            (true, false) => {
                self.txn.put(Table::Controls, &keys::group_member(actor), Bytes::new())?
            }
            (false, true) => self.txn.remove(Table::Controls, &keys::group_member(actor))?,
            (true, true) | (false, false) => {}
        }

        let is_day_old = self.meta.time.as_millis().abs_diff(old.seen_at.as_millis()) >= DAY_MS;
        if new != old || is_day_old {
            new.seen_at = self.meta.time;
            self.txn.put(Table::Logins, &keys::login(actor), codec::encode(&new))?;
        }
        Ok(())
    }
}

//! Re-encryption of stored keys. A re-encrypted key is stored only if the stored ciphertext is
//! still exactly the one from which it was derived.

use holdfast_core::domain::{AuditOutcome, KeyVersion, Right, sealed_digest};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::key_record;
use crate::records::{RememberedResponse, keys};
use crate::{Accepted, Rejection, Reseal, ResealedKey, Table, codec};

impl Batch<'_> {
    /// Stores keys that an administrator has re-encrypted to a newer epoch. A key that was written
    /// in the meantime is left unchanged. Only the ciphertext is replaced. The key keeps its
    /// receipt, and the digest of its original ciphertext, so that a repeated escrow is still
    /// recognised.
    pub(in crate::apply) fn reseal(
        &mut self,
        context: &Context<'_>,
        reseal: &Reseal,
    ) -> RuleResult<Accepted> {
        match self.earlier_request(context) {
            // A repeat is answered regardless of the actor's current rights.
            Ok(Some(request)) => {
                let RememberedResponse::Resealed(count) = request.answer else {
                    return Err(Rejection::RequestIdReused.into());
                };
                return Ok(Accepted::Resealed { count });
            }
            Ok(None) => self.authorize(context, Right::ChangeKeyring)?,
            // A failed authorization takes precedence over a reused request id or a failed lookup.
            Err(error) => {
                self.authorize(context, Right::ChangeKeyring)?;
                return Err(error);
            }
        };

        for key in &reseal.keys {
            for sealed in [Some(&key.sealed), key.package.as_ref()].into_iter().flatten() {
                if sealed.epoch != reseal.epoch {
                    return Err(Rejection::UnknownEpoch(sealed.epoch).into());
                }
                self.check_epoch(sealed)?;
            }
        }

        let mut count = 0;
        for key in &reseal.keys {
            if self.replace_ciphertext(key)? {
                count += 1;
            }
        }

        let body = &context.command.body;
        self.record(context, body.audit_action(), AuditOutcome::Ok, body.audit_fields());
        self.remember(context, RememberedResponse::Resealed(count))?;
        Ok(Accepted::Resealed { count })
    }

    /// Replaces a stored key's ciphertext with the re-encrypted one, unless it has changed in the
    /// meantime. Returns true if it was replaced.
    fn replace_ciphertext(&mut self, new: &ResealedKey) -> RuleResult<bool> {
        if new.at.version == KeyVersion::NONE {
            return Ok(false);
        }

        let Some(mut key) = key_record(&self.txn, new.at.protector, new.at.version)? else {
            return Ok(false);
        };

        let record_key = keys::key(new.at);
        let package =
            if key.has_package { self.txn.record(Table::Packages, &record_key)? } else { None };
        if sealed_digest(&key.sealed, package.as_ref()) != new.replaces
            || package.is_some() != new.package.is_some()
        {
            return Ok(false);
        }

        key.sealed = new.sealed.clone();
        self.txn.put(Table::Keys, &record_key, codec::encode(&key))?;
        if let Some(package) = &new.package {
            self.txn.put(Table::Packages, &record_key, codec::encode(package))?;
        }
        Ok(true)
    }
}

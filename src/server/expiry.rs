//! Warns in time that a certificate has to be renewed, or a CA replaced: once a day when a third of its life is left, or half a
//! year of a long one, and every hour in its last three days.

use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Authorities;
use holdfast_core::crypto::{
    Authority, CertificateError, Leaf, Purpose, chain_begins, escrow_signer_uri, not_after,
};
use holdfast_core::domain::{DAY_MS, Timestamp};
use holdfast_state::{Keyring, StoreError, query};
use rustls_pki_types::CertificateDer;

use super::renewal::Renewal;
use crate::service::Context;

/// How often certificates are looked at.
const LOOK: Duration = Duration::from_secs(60 * 60);
/// Looks between two words while there is time.
const LOOKS_A_DAY: u64 = 24;
/// When it is said with every look.
const LAST_DAYS_MS: u64 = 3 * DAY_MS;
/// A third of the life of a CA would be years: nobody reads a line that comes every day for so long.
const HALF_YEAR_MS: u64 = 180 * DAY_MS;

/// How much of its life a certificate has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Left {
    /// More than a third, or than half a year.
    Enough,
    /// A third or half a year, or less.
    Third,
    /// Three days or less, or nothing.
    LastDays,
}

/// When a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Life {
    begin: Timestamp,
    pub(super) end: Timestamp,
}

impl Life {
    fn of_ca(der: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        Ok(Self { begin: chain_begins(&[der])?, end: not_after(der)? })
    }

    fn left(self, now: Timestamp) -> Left {
        let life = self.end.as_millis().saturating_sub(self.begin.as_millis());
        match self.end.as_millis().saturating_sub(now.as_millis()) {
            0..=LAST_DAYS_MS => Left::LastDays,
            rest if rest <= HALF_YEAR_MS.min(life / 3) => Left::Third,
            _ => Left::Enough,
        }
    }
}

impl From<&Leaf> for Life {
    fn from(leaf: &Leaf) -> Self {
        Self { begin: leaf.not_before, end: leaf.not_after }
    }
}

/// Whether it is to be said at this look, counted from the start of the server.
const fn is_due(left: Left, look: u64) -> bool {
    match left {
        Left::Enough => false,
        Left::Third => look.is_multiple_of(LOOKS_A_DAY),
        Left::LastDays => true,
    }
}

/// The certificates that outlive those of servers, and that all devices need.
#[derive(Debug)]
pub(super) struct Lasting {
    /// The escrow signer's, or why devices that trust the same node CAs refuse it; `None` before the cluster was made.
    pub(super) signer: Option<Result<Life, CertificateError>>,
    /// The CAs by name: of each file the one that ends first, since what it has issued ends with it. `enrolment` is the one that the cluster itself
    /// issues certificates of devices with.
    pub(super) cas: Vec<(&'static str, Life)>,
}

impl Lasting {
    /// As this node knows them now.
    ///
    /// # Errors
    /// If the local store fails.
    pub(super) fn of(context: &Context, renewal: &Renewal) -> Result<Self, StoreError> {
        let keyring = query::keyring(context.consensus().view())?;
        Ok(Self::known(keyring.as_ref(), renewal.authorities(), context.now()))
    }

    fn known(keyring: Option<&Keyring>, trusted: &Authorities, now: Timestamp) -> Self {
        let configured = [
            ("node", trusted.node()),
            ("agent", trusted.configured_agent()),
            ("operator", trusted.operator()),
        ];
        let first = |ca: &Authority| first_to_end(ca.certificates());
        let cas = configured.iter().filter_map(|(name, ca)| Some((*name, first(ca)?)));
        let own = keyring.and_then(|keyring| keyring.agent_cas.last());
        let own = own.and_then(|ca| Life::of_ca(&CertificateDer::from(&*ca.certificate)).ok());
        Self {
            signer: keyring.map(|keyring| accepted_signer(keyring, &trusted.node(), now)),
            cas: cas.chain(own.map(|life| ("enrolment", life))).collect(),
        }
    }
}

/// Of several CAs the one that ends first. Those that are malformed were refused when they were read.
fn first_to_end(certificates: &[CertificateDer<'_>]) -> Option<Life> {
    let lives = certificates.iter().filter_map(|der| Life::of_ca(der).ok());
    lives.min_by_key(|life| life.end)
}

/// The escrow signer's certificate, looked at as a device does.
fn accepted_signer(
    keyring: &Keyring,
    node_ca: &Authority,
    now: Timestamp,
) -> Result<Life, CertificateError> {
    let leaf = node_ca.verify(&keyring.signer.chain, Purpose::EscrowSigner, now)?;
    if leaf.uri == escrow_signer_uri(keyring.cluster) {
        Ok(Life::from(&leaf))
    } else {
        Err(CertificateError::WrongPurpose)
    }
}

/// Looks at the certificates that this server needs; for ever.
pub(super) async fn watch(context: Arc<Context>, renewal: Arc<Renewal>) {
    let mut tick = tokio::time::interval(LOOK);
    for look in 0.. {
        tick.tick().await;
        let now = context.now();
        say("this server's certificate", Life::from(&renewal.leaf()), now, look);
        // A store that can't be read stops the node elsewhere, and says so there.
        let Ok(lasting) = Lasting::of(&context, &renewal) else { continue };
        match lasting.signer {
            Some(Ok(life)) => say(SIGNER, life, now, look),
            Some(Err(error)) => {
                tracing::error!(%error, "devices refuse the escrow signer's certificate, and can't escrow: run holdfast operator renew-signer");
            }
            None => {}
        }
        for (name, life) in lasting.cas {
            say(&format!("the {name} CA, or one of several,"), life, now, look);
        }
    }
}

/// The signer and what renews it.
const SIGNER: &str = "the escrow signer's certificate (holdfast operator renew-signer)";

fn say(what: &str, life: Life, now: Timestamp, look: u64) {
    let left = life.left(now);
    if !is_due(left, look) {
        return;
    }
    let until = life.end;
    let hours = until.as_millis().saturating_sub(now.as_millis()) / 3_600_000;
    if left == Left::LastDays {
        tracing::error!(hours, %until, "{what} expires soon: renew it now");
    } else {
        tracing::warn!(hours, %until, "{what} has to be renewed");
    }
}

#[cfg(test)]
mod tests;

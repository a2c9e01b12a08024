//! The gate: what may be done to a volume next, and what must come before it.
//!
//! Pure: it is told facts and names one step. Whoever carries the step out looks at the facts again afterwards, so a crash
//! between any two steps goes on where it has to. The facts are those that survive: what stands on the volume, in the
//! spool, among the receipts and the proofs. The one that doesn't is the key in hand: its plaintext is in memory only, so a
//! start without it makes the next version.
//!
//! The rules, of which none has an exception:
//! - Nothing is done to a volume before a receipt for the key in hand is on disk: no header, no key slot, no encryption.
//! - Encryption begins only with a key that is proven to open the volume. A volume that is being encrypted takes no other key.
//! - An encryption that somebody else has begun is left alone: no receipt is for a key that opens the volume.
//! - A key is taken off the volume only while the newest one is in hand, has a receipt and was proven just now. A start
//!   without it makes a newer one still.
//! - A key in hand that stands on the volume lets the other ways in before another key is made, also if its receipt counts no more
//!   because the servers were restored: it may be the only one that opens the volume. As long as no other key can be added, that
//!   very key is escrowed again.
//! - Sealed bytes that wait are delivered before another key is made: the servers may have them already.

#[cfg(test)]
mod tests;

use holdfast_core::domain::KeyVersion;

use super::volume::KeyName;

/// How far the volume is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Media {
    /// Nothing of it is encrypted, and it has no header that could hold a key.
    Plain,
    /// It has a header with one key in it, and takes no other one until all of it is encrypted.
    Encrypting {
        /// Whether any of it is encrypted yet.
        begun: bool,
    },
    /// All of it is encrypted.
    Encrypted,
    /// It can't be worked with now; why, for a person.
    Unusable(String),
}

/// Why an encryption is left alone that this agent has not begun.
const NOT_OURS: &str = "it is being encrypted, and no receipt says that the servers have a key that opens it: whoever began that has to go on with it (cryptsetup reencrypt --resume-only); it gets a recovery key then";

/// What is so, for one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// How far the volume is.
    pub media: Media,
    /// Recovery keys of this agent that stand on the volume, and those of others that were disclosed: there is to be one alone.
    pub on_volume: Vec<KeyName>,
    /// Whether something is at hand that is to open the volume day to day, and does not yet.
    pub let_in: bool,
    /// Whether the agent can have a key of its own on the volume, and it is not there, or an older one still is.
    pub admin_due: bool,
    /// The newest key that a receipt is on disk for.
    pub receipt: Option<KeyName>,
    /// Whether there is a receipt for a key that stands on the volume, even if the servers have lost that key since.
    pub was_escrowed: bool,
    /// The newest version that the servers are known to have, by receipts and by what they said when they refused one.
    pub known: KeyVersion,
    /// The key that was proven to open the volume, and has not changed since.
    pub proven: Option<KeyName>,
    /// Whether a sealed key of this volume waits in the spool.
    pub waiting: bool,
    /// The key whose plaintext is in memory.
    pub in_hand: Option<KeyName>,
    /// Whether a new key is due although the newest is proven: it was disclosed, is old, or an administrator asks for it.
    pub rotation_due: bool,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Make a key of this version, seal it, and put it into the spool. A key in hand is forgotten first.
    MakeKey(KeyVersion),
    /// Seal the key in hand once more, as this version, and put it into the spool: the servers have lost the only key of a volume that
    /// is encrypted in part.
    EscrowAgain(KeyVersion),
    /// Nothing until a server has answered for the sealed key that waits.
    AwaitReceipt,
    /// Nothing until the volume can be worked with; why, for a person.
    AwaitVolume(String),
    /// Make the volume's header with the key in hand in it. Nothing is encrypted by that.
    Begin,
    /// Take the header back: the key that it was made with is gone, here or from the servers, and nothing was encrypted yet.
    Abandon,
    /// Add the key in hand to the volume.
    Add,
    /// Prove that the key in hand opens the volume, and keep the proof.
    Prove,
    /// Give the volume the agent's own key, and take older ones of that kind off: by the key in hand, or by one that somebody else has.
    AdminKey,
    /// Let in what is to open the volume day to day, likewise.
    LetIn,
    /// Take this key off the volume: the newest one is another, and proven.
    Remove(KeyName),
    /// Encrypt what isn't: with the key in hand, or with one that somebody else has.
    Encrypt,
    /// Nothing: the volume is protected.
    Nothing,
    /// Nothing can be done any more: the versions are used up.
    Exhausted,
}

impl Facts {
    /// What to do next.
    pub fn next(&self) -> Step {
        // What waits in the spool is delivered all the same; that needs no volume.
        match &self.media {
            Media::Unusable(why) => return Step::AwaitVolume(why.clone()),
            Media::Encrypting { begun } => return self.encrypting(*begun),
            Media::Plain | Media::Encrypted => {}
        }
        match self.in_hand {
            Some(key) if self.receipt == Some(key) => self.with_receipt(key),
            _ if self.waiting => Step::AwaitReceipt,
            Some(key) if self.on_volume.contains(&key) => self.without_receipt(key),
            // It was refused for good, or never came to the spool.
            Some(_) => self.make_key(),
            None => self.without_key(),
        }
    }

    fn encrypting(&self, begun: bool) -> Step {
        let own = self.in_hand.filter(|key| self.on_volume.contains(key));
        match own {
            Some(key) if !self.is_escrowed(key) && self.waiting => Step::AwaitReceipt,
            // The servers have lost it. Nothing is encrypted with it yet, and then another one can take its place.
            Some(key) if !self.is_escrowed(key) && !begun => Step::Abandon,
            Some(key) if !self.is_escrowed(key) => {
                self.known.next().map_or(Step::Exhausted, Step::EscrowAgain)
            }
            Some(key) if self.proven != Some(key) => Step::Prove,
            Some(_) => Step::Encrypt,
            None if !begun && !self.on_volume.is_empty() => Step::Abandon,
            // Also if the servers have lost that key: no other one can be added before all is encrypted.
            None if self.was_escrowed => Step::Encrypt,
            None => Step::AwaitVolume(NOT_OURS.to_owned()),
        }
    }

    /// Whether the servers have this key as their newest, under whatever version: one that was escrowed again has a later one than
    /// the volume says.
    fn is_escrowed(&self, key: KeyName) -> bool {
        self.receipt.is_some_and(|receipt| receipt.id == key.id)
    }

    fn with_receipt(&self, key: KeyName) -> Step {
        if self.media == Media::Plain {
            Step::Begin
        } else if !self.on_volume.contains(&key) {
            Step::Add
        } else if self.proven != Some(key) {
            Step::Prove
        } else {
            self.without_key()
        }
    }

    /// The servers have lost the key in hand, or have it under another version than the volume says. It opens the volume, maybe alone:
    /// others get in by it before it goes.
    fn without_receipt(&self, key: KeyName) -> Step {
        if self.proven != Some(key) {
            Step::Prove
        } else if self.admin_due {
            Step::AdminKey
        } else if self.let_in {
            Step::LetIn
        } else {
            self.make_key()
        }
    }

    /// The newest key is proven, or there has to be another one.
    fn without_key(&self) -> Step {
        let newest = self.proven.filter(|proven| {
            self.receipt == Some(*proven)
                && proven.version == self.known
                && self.on_volume.contains(proven)
        });
        let Some(newest) = newest else { return self.make_key() };
        // As long as the key in hand opens the volume: once it is gone, somebody would have to be asked.
        if self.admin_due {
            return Step::AdminKey;
        }
        if self.let_in {
            return Step::LetIn;
        }
        if self.rotation_due {
            return self.make_key();
        }
        let in_hand = self.in_hand == Some(newest);
        // Whatever its number: the disk may be a copy of another machine's, with that one's keys on it.
        match self.on_volume.iter().find(|key| **key != newest) {
            Some(other) if in_hand => Step::Remove(*other),
            Some(_) => self.make_key(),
            None => Step::Nothing,
        }
    }

    fn make_key(&self) -> Step {
        self.known.next().map_or(Step::Exhausted, Step::MakeKey)
    }
}

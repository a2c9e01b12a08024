//! The questions that a user is asked, in the same words in a terminal and on the desktop.

use std::path::Path;

use holdfast_client::console::{CliError, Exit, time};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::DAY_MS;

use super::client::{PromptClient, unexpected_reply};
use super::{
    Answer, Interface, MIN_PASSPHRASE_CHARS, Prompt, PromptKind, Reply, Typed, UserRequest,
    check_new_passphrase,
};

/// Maximum number of times that one question is asked in a conversation.
const MAX_TRIES: u32 = 3;

/// The end of a conversation that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    Postponed,
}

/// A conversation with the user, whose answers go to the agent.
pub(crate) struct Conversation<'a> {
    pub(crate) agent: &'a PromptClient,
    pub(crate) user: &'a mut dyn Interface,
}

impl Conversation<'_> {
    /// Asks the user for what the agent needs.
    pub(crate) async fn ask(&mut self, prompt: &Prompt) -> Result<Outcome, CliError> {
        let path = prompt.path.display();
        let text = match prompt.kind {
            PromptKind::NewPassphrase => return self.offer_passphrase(prompt).await,
            PromptKind::NewPin => return self.choose_pin(prompt).await,
            PromptKind::CurrentPassphrase => format!(
                "Your organisation keeps a recovery key for the disk {path}, so that you can start this computer if you forget the passphrase. To create that key, enter the passphrase that unlocks the disk. It does not leave this computer."
            ),
            PromptKind::OverwrittenSlot => format!(
                "A recovery key of the disk {path} was overwritten, probably when you changed the passphrase. Enter the new passphrase to confirm that. It stays as it is, and does not leave this computer."
            ),
        };
        let request = UserRequest::Answer { kind: prompt.kind, volume: prompt.volume };
        if self.ask_until_accepted(&text, &request).await?.is_none() {
            return Ok(Outcome::Postponed);
        }
        self.user.inform("Thank you. The passphrase was accepted.")?;
        Ok(Outcome::Done)
    }

    async fn choose_pin(&mut self, prompt: &Prompt) -> Result<Outcome, CliError> {
        let days_until = |end: u64| end.saturating_sub(SystemClock.now().as_millis()) / DAY_MS;
        let deadline = match prompt.until_ms.map(days_until) {
            Some(0 | 1) => "You can postpone this for less than two days.".to_owned(),
            Some(days) => format!("You can postpone this for {days} more days."),
            None => "This can no longer be postponed.".to_owned(),
        };
        let text = format!(
            "Your organisation requires a PIN that you type each time this computer starts. Choose 6 to 20 digits. If you forget the PIN, your help desk can unlock the computer. {deadline}"
        );
        let request = UserRequest::Answer { kind: prompt.kind, volume: prompt.volume };
        let mut refusal: Option<CliError> = None;
        for _ in 0..MAX_TRIES {
            let text = match refusal.take() {
                None => text.clone(),
                Some(refusal) if self.user.is_script() => return Err(refusal),
                Some(refusal) => format!("Not accepted: {refusal}.\n\n{text}"),
            };
            let Some((secret, repeated)) = self.user.ask_pin(&text, prompt.until_ms.is_some())?
            else {
                return Ok(Outcome::Postponed);
            };
            if secret != repeated {
                refusal = Some(CliError::usage("the two PINs differ"));
                continue;
            }
            match self.agent.send(&request, &Answer { secret, ..Answer::default() }).await {
                Ok(_) => break,
                Err(error) if error.exit() == Exit::Usage => refusal = Some(error),
                Err(error) => return Err(error),
            }
        }
        refusal.map_or(Ok(()), Err)?;
        self.user.inform("The PIN is set. You will be asked for it when this computer starts.")?;
        Ok(Outcome::Done)
    }

    async fn offer_passphrase(&mut self, prompt: &Prompt) -> Result<Outcome, CliError> {
        let (path, until) = (prompt.path.display(), time(prompt.until_ms.unwrap_or_default()));
        self.set_passphrase(&format!(
            "The recovery key of the disk {path} was given out, and will be replaced after {until}. If you have forgotten the passphrase, enter that recovery key now to set a new one. If nobody asked for the key, tell your help desk."
        ))
        .await
    }

    /// Asks for a recovery key with this text, then for a new passphrase and which old ones to
    /// remove.
    pub(crate) async fn set_passphrase(&mut self, text: &str) -> Result<Outcome, CliError> {
        let checked = self.ask_until_accepted(text, &UserRequest::CheckRecoveryKey).await?;
        let Some((secret, reply)) = checked else { return Ok(Outcome::Postponed) };
        let Reply::OldPassphrases { path, slots } = reply else { return Err(unexpected_reply()) };
        let Some(new_secret) = self.choose_passphrase(&path)? else {
            return Ok(Outcome::Postponed);
        };
        let mut remove_slots = Vec::new();
        for slot in &slots {
            if self.user.confirm(&removal_question(*slot, slots.len()))? {
                remove_slots.push(*slot);
            }
        }
        let old = match (remove_slots.len(), slots.len()) {
            (0, _) => "No old passphrase was removed.".to_owned(),
            (_, 1) => "The old passphrase was removed.".to_owned(),
            (removed, all) => format!("Old passphrases removed: {removed} of {all}."),
        };
        let request = UserRequest::SetPassphrase { remove_slots };
        self.agent.send(&request, &Answer { secret, new_secret }).await?;
        self.user.inform(&format!(
            "The new passphrase unlocks {} from now on. {old} The recovery key that you used stops working as soon as this computer is online.",
            path.display()
        ))?;
        Ok(Outcome::Done)
    }

    /// Returns the secret that the agent accepted, with its reply; `None` if the user postpones.
    async fn ask_until_accepted(
        &mut self,
        text: &str,
        request: &UserRequest,
    ) -> Result<Option<(Typed, Reply)>, CliError> {
        // Fail before the user has typed a long key.
        if request.needs_seat() {
            self.agent.send(&UserRequest::CheckSeat, &Answer::default()).await?;
        }
        let mut refusal = None;
        for _ in 0..MAX_TRIES {
            let is_key = *request == UserRequest::CheckRecoveryKey;
            let Some(secret) = self.ask_again(text, is_key, refusal.take())? else {
                return Ok(None);
            };
            let answer = Answer { secret, ..Answer::default() };
            match self.agent.send(request, &answer).await {
                Ok(reply) => return Ok(Some((answer.secret, reply))),
                Err(error) if error.exit() == Exit::Denied => refusal = Some(error),
                Err(error) => return Err(error),
            }
        }
        refusal.map_or(Ok(None), Err)
    }

    fn choose_passphrase(&mut self, path: &Path) -> Result<Option<Typed>, CliError> {
        let text = format!(
            "Choose a new passphrase for {}, with at least {MIN_PASSPHRASE_CHARS} characters. The keyboard layout may be US when the computer starts, so avoid accents and symbols.",
            path.display()
        );
        let mut refusal = None;
        for _ in 0..MAX_TRIES {
            let Some(new) = self.ask_again(&text, false, refusal.take())? else { return Ok(None) };
            let Some(repeated) = self.user.ask("Repeat the new passphrase.", false)? else {
                return Ok(None);
            };
            refusal = check_new_passphrase(&new).err().or_else(|| {
                (new != repeated).then(|| CliError::usage("the two passphrases differ"))
            });
            if refusal.is_none() {
                return Ok(Some(new));
            }
        }
        refusal.map_or(Ok(None), Err)
    }

    /// Asks for a secret, and shows why the previous one was refused. If the user cannot be asked
    /// again, that refusal is the error.
    fn ask_again(
        &mut self,
        text: &str,
        is_long: bool,
        refusal: Option<CliError>,
    ) -> Result<Option<Typed>, CliError> {
        match refusal {
            None => self.user.ask(text, is_long),
            Some(refusal) if self.user.is_script() => Err(refusal),
            Some(refusal) => self.user.ask(&format!("Not accepted: {refusal}.\n\n{text}"), is_long),
        }
    }
}

fn removal_question(slot: u8, count: usize) -> String {
    let warning = if count == 1 {
        "Keep it if you or somebody else still uses it."
    } else {
        "The disk has several, and the agent can't tell whose each one is. Slot 0 usually holds the one from the installation. Keep any that may still be in use."
    };
    format!("Remove the old passphrase in key slot {slot}? {warning}")
}

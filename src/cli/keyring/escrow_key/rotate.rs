//! `holdfast escrow-key rotate` and `reseal`: create a new escrow key, and re-encrypt stored keys
//! to it.

use holdfast_client::console::{CliError, CommandResult};
use holdfast_client::console::{Exit, Show, TextOutput};
use holdfast_client::wire;
use holdfast_core::domain::{CipherSuite, Epoch, SuiteChoice};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;

/// Number of re-encryption batches between progress messages of `holdfast escrow-key reseal`.
const BATCHES_PER_PROGRESS_LINE: u32 = 16;

#[derive(Debug, clap::Args)]
pub struct RotateArgs {
    /// Number the new epoch above this one, which devices may have seen
    ///
    /// Use this for a cluster that was restored from a copy. The keys of epochs created after the
    /// copy are lost, and their numbers must not be reused.
    #[arg(long, value_name = "EPOCH", default_value_t = 0, hide_default_value = true)]
    above: u32,
    /// Cipher suite of the new epoch: x25519 or x-wing (default: that of the current epoch)
    ///
    /// x-wing (ML-KEM-768 with X25519) also resists a quantum computer. An encrypted recovery key
    /// then has 1,264 bytes instead of 176.
    #[arg(long, value_name = "SUITE")]
    suite: Option<CipherSuite>,
    /// Allow a change from x-wing to x25519, which does not resist a quantum computer
    #[arg(long, requires = "suite")]
    allow_downgrade: bool,
}

pub(super) async fn rotate(context: &Context, args: &RotateArgs) -> CommandResult {
    let client = context.connection.client()?;
    let old_status = client.confirmed_seal_status().await?;
    let current_epoch = Epoch::new(old_status.epoch);
    let choice = SuiteChoice { suite: args.suite, allow_downgrade: args.allow_downgrade };
    let rotation = client.rotate_escrow_key(current_epoch, Epoch::new(args.above), choice).await?;

    let suite = suite_name(rotation.suite);
    context.printer.print(&RotatedView {
        epoch: rotation.epoch,
        suite,
        changed: rotation.changed,
    })?;

    if rotation.changed {
        context.printer.progress(
            "note: stored keys are still encrypted to older epochs; `holdfast escrow-key reseal` \
             re-encrypts them to this epoch",
        );
    }
    if rotation.suite != old_status.suite && rotation.suite() == v1::CipherSuite::XWing {
        context.printer.progress(
            "note: existing backups and copies of the disks are not protected by x-wing; only new \
             recovery keys on the devices make them worthless (see \"Rotate the escrow key\" in \
             the manual)",
        );
    }

    Ok(Exit::Ok)
}

/// Returns the name of the cipher suite in a response.
pub(crate) fn suite_name(suite: i32) -> &'static str {
    wire::known_cipher_suite(suite).map_or("unknown", CipherSuite::as_str)
}

#[derive(Debug, Serialize)]
struct RotatedView {
    epoch: u32,
    suite: &'static str,
    changed: bool,
}

impl Show for RotatedView {
    fn text_output(&self) -> TextOutput {
        let note = if self.changed { "" } else { " (created by an earlier call; nothing changed)" };
        TextOutput::new().line(format!("epoch {} ({}) is the newest{note}", self.epoch, self.suite))
    }
}

pub(super) async fn reseal(context: &Context) -> CommandResult {
    let client = context.connection.client()?;

    let mut view = ResealView::default();
    let mut page_token = String::new();
    for steps in 1_u32.. {
        let step = client.reseal_keys(&page_token).await.map_err(|error| {
            let mut error = CliError::from(error);
            error.add_advice(format!(
                "{} keys are resealed so far; repeat it to continue",
                view.resealed
            ));
            error
        })?;

        // If the epoch has risen since the previous batch, the escrow key was rotated. The keys
        // re-encrypted so far are then out of date again, so the scan starts over.
        let has_previous_batch = view.epoch != 0;
        let is_behind = has_previous_batch && step.epoch > view.epoch;
        view.epoch = step.epoch;
        view.looked_at = view.looked_at.saturating_add(step.looked_at.into());
        view.resealed = view.resealed.saturating_add(step.resealed.into());
        view.changed_meanwhile =
            view.changed_meanwhile.saturating_add(step.changed_meanwhile.into());
        view.failed = view.failed.saturating_add(step.failed.into());

        if is_behind {
            page_token.clear();
            continue;
        }
        if step.next_page_token.is_empty() {
            break;
        }

        // A server that repeats the page token would cause an endless loop.
        if step.next_page_token == page_token {
            return Err(CliError::failed("a server gave the same page_token twice"));
        }
        page_token = step.next_page_token;

        if steps % BATCHES_PER_PROGRESS_LINE == 0 {
            let looked_at = view.looked_at;
            let resealed = view.resealed;
            context.printer.progress(format!("{looked_at} keys checked, {resealed} resealed"));
        }
    }

    context.printer.print(&view)?;
    Ok(if view.failed > 0 { Exit::Partial } else { Exit::Ok })
}

#[derive(Debug, Default, Serialize)]
struct ResealView {
    epoch: u32,
    looked_at: u64,
    resealed: u64,
    /// Number of keys that another request changed during re-encryption. They keep that change.
    changed_meanwhile: u64,
    /// Number of keys that could not be decrypted for re-encryption. They are left unchanged.
    failed: u64,
}

impl Show for ResealView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().key_values([
            ("sealed to epoch", self.epoch.to_string()),
            ("keys checked", self.looked_at.to_string()),
            ("resealed", self.resealed.to_string()),
            ("changed meanwhile", self.changed_meanwhile.to_string()),
            ("DECRYPTION FAILED", self.failed.to_string()),
        ])
    }
}

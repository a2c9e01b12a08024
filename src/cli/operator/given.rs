//! Shares that their holders give: typed without echo, or from files.

use std::path::{Path, PathBuf};

use holdfast_client::Client;
use holdfast_client::console::CliError;
use holdfast_core::crypto::{RootKey, Share};
use holdfast_core::fs::text;
use holdfast_proto::v1;
use zeroize::Zeroizing;

use crate::Context;

/// Longest file that may hold a share, in bytes.
const MOST_BYTES: u64 = 4096;

/// The root key that counts now. Who changes it has to have it.
#[derive(Debug, clap::Args)]
pub(crate) struct CurrentArgs {
    /// File that holds a share of the current root key; once for each share needed. They are asked for without echo if left
    /// out
    #[arg(long = "current-share-file", value_name = "FILE", conflicts_with = "current_key_file")]
    share_files: Vec<PathBuf>,
    /// File that holds the current root key, where servers read it from one
    #[arg(long, value_name = "FILE")]
    current_key_file: Option<PathBuf>,
}

impl CurrentArgs {
    /// Reads it, or has it from as many holders of shares as it takes. Where there are none, the one in the file `new` may count already: an
    /// answer was lost, and its server says so.
    pub(super) async fn read(
        &self,
        context: &Context,
        client: &Client,
        new: Option<&Path>,
    ) -> Result<RootKey, CliError> {
        let load = |path: &Path| {
            RootKey::load_elsewhere(path).map_err(|error| CliError::usage(error.to_string()))
        };
        if let Some(path) = &self.current_key_file {
            return load(path);
        }
        let status = client.seal_status(true).await?;
        let Some(set) = status.share_set else {
            return new.map(load).unwrap_or_else(|| {
                Err(CliError::usage(
                    "--current-key-file: is missing: the current root key is in a file, not in shares",
                ))
            });
        };
        let shares = if self.share_files.is_empty() {
            ask_all(context, &set)?
        } else {
            read_all(&self.share_files, &set)?
        };
        Share::combine(&shares.iter().collect::<Vec<_>>())
            .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))
    }
}

/// Asks as many holders for their shares as it takes.
fn ask_all(context: &Context, set: &v1::ShareSet) -> Result<Vec<Share>, CliError> {
    let mut shares = Vec::new();
    while shares.len() < set.threshold as usize {
        let (number, of) = (shares.len() + 1, set.threshold);
        let prompt = format!("share {number} of {of} of the current root key: ");
        match ask(&prompt)?.and_then(|share| fits(share, &set.id, &shares)) {
            Ok(share) => shares.push(share),
            // The others have typed theirs already.
            Err(why) => context.printer.progress(format!("{why}; try again")),
        }
    }
    Ok(shares)
}

fn read_all(files: &[PathBuf], set: &v1::ShareSet) -> Result<Vec<Share>, CliError> {
    let mut shares = Vec::new();
    for path in files {
        let share = fits(read_share(Some(path))?, &set.id, &shares).map_err(|why| {
            CliError::usage(format!("--current-share-file: {}: {why}", path.display()))
        })?;
        shares.push(share);
    }
    if shares.len() < set.threshold as usize {
        return Err(CliError::usage(format!(
            "--current-share-file: the current root key needs {} shares, and there are {}",
            set.threshold,
            shares.len()
        )));
    }
    Ok(shares)
}

/// Whether a share is another one of the splitting that counts.
fn fits(share: Share, set: &str, others: &[Share]) -> Result<Share, String> {
    let label = share.label();
    if label.set.id().to_string() != set {
        let of = label.set.id();
        return Err(format!(
            "share {} is from set {of}, and the valid ones are from set {set}",
            label.number
        ));
    }
    if others.iter().any(|other| other.label().number == label.number) {
        return Err(format!("share {} was given already", label.number));
    }
    Ok(share)
}

/// Reads a share from a file, from standard input (`-`), or without echo from who sits here.
pub fn read_share(path: Option<&Path>) -> Result<Share, CliError> {
    let (text, from) = match path {
        None => {
            return ask("share: ")?.map_err(CliError::usage);
        }
        Some(path) if path == Path::new("-") => {
            (text::read_from(std::io::stdin().lock(), MOST_BYTES), "standard input".to_owned())
        }
        Some(path) => (text::read(path, MOST_BYTES), path.display().to_string()),
    };
    let text = text.map_err(|error| CliError::usage(format!("{from}: {error}")))?;
    Share::parse(text.as_bytes()).map_err(|fault| CliError::usage(format!("{from}: {fault}")))
}

/// Asks for a share without echo; what is wrong with what was typed may be mended.
fn ask(prompt: &str) -> Result<Result<Share, String>, CliError> {
    let typed = rpassword::prompt_password(prompt).map_err(|error| {
        CliError::usage(format!("no share can be asked for here ({error}): give it in a file"))
    })?;
    let typed = Zeroizing::new(typed.into_bytes());
    Ok(Share::parse(&typed).map_err(|fault| format!("the share: {fault}")))
}

//! Reads key shares from their holders: typed without echo, or from files.

use std::path::{Path, PathBuf};

use holdfast_client::Client;
use holdfast_client::console::CliError;
use holdfast_core::crypto::{RootKey, Share};
use holdfast_core::fs::text;
use holdfast_proto::v1;
use zeroize::Zeroizing;

use crate::Context;

/// Maximum size of a share file in bytes.
const MAX_SHARE_FILE_BYTES: u64 = 4096;

/// The current root key, which is required to change the root key.
#[derive(Debug, clap::Args)]
pub(crate) struct CurrentKeyArgs {
    /// File with a share of the current root key (repeat for each share)
    ///
    /// If omitted, the shares are prompted for without echo.
    #[arg(long = "current-share-file", value_name = "FILE", conflicts_with = "current_key_file")]
    share_files: Vec<PathBuf>,
    /// File with the current root key, if the servers read it from a file
    #[arg(long, value_name = "FILE")]
    current_key_file: Option<PathBuf>,
}

impl CurrentKeyArgs {
    /// Loads the current root key from its file, or combines it from the threshold number of
    /// shares. If the root key is not split and no file is given, the key in `new` is used: it may
    /// already be current because a response was lost, which the server then reports.
    pub(super) async fn read(
        &self,
        context: &Context,
        client: &Client,
        new: Option<&Path>,
    ) -> Result<RootKey, CliError> {
        let load = |path: &Path| {
            RootKey::load_without_data_dir(path).map_err(|error| CliError::usage(error.to_string()))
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
            prompt_shares(context, &set)?
        } else {
            read_all(&self.share_files, &set)?
        };
        Share::combine(&shares.iter().collect::<Vec<_>>())
            .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))
    }
}

/// Prompts for shares of the current root key until the threshold is reached.
fn prompt_shares(context: &Context, set: &v1::ShareSet) -> Result<Vec<Share>, CliError> {
    let mut shares = Vec::new();
    while shares.len() < set.threshold as usize {
        let (number, of) = (shares.len() + 1, set.threshold);
        let prompt = format!("share {number} of {of} of the current root key: ");
        match prompt_share(&prompt)?.and_then(|share| check_share(share, &set.id, &shares)) {
            Ok(share) => shares.push(share),
            // Retry instead of failing, because the other holders have already typed their shares.
            Err(why) => context.printer.progress(format!("{why}; try again")),
        }
    }
    Ok(shares)
}

/// Prompts for shares until they give a root key. The first share determines the share set.
pub fn prompt_root_key(context: &Context) -> Result<RootKey, CliError> {
    let mut shares: Vec<Share> = Vec::new();
    let set_of = |shares: &[Share]| shares.first().map(|first| first.label().set);
    while set_of(&shares).is_none_or(|set| shares.len() < set.threshold().into()) {
        let typed = prompt_share(&format!("share {} of the root key: ", shares.len() + 1))?;
        let checked = typed.and_then(|share| {
            let set = set_of(&shares).unwrap_or(share.label().set);
            check_share(share, &set.id().to_string(), &shares)
        });
        match checked {
            Ok(share) => shares.push(share),
            Err(why) => context.printer.progress(format!("{why}; try again")),
        }
    }
    Share::combine(&shares.iter().collect::<Vec<_>>())
        .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))
}

fn read_all(files: &[PathBuf], set: &v1::ShareSet) -> Result<Vec<Share>, CliError> {
    let mut shares = Vec::new();
    for path in files {
        let share = check_share(read_share(Some(path))?, &set.id, &shares).map_err(|why| {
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

/// Checks that a share belongs to the current share set and has not been given already.
fn check_share(share: Share, set: &str, others: &[Share]) -> Result<Share, String> {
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

/// Reads a root key share from a file, from standard input (`-`), or, if `path` is `None`, from the
/// terminal without echo.
pub fn read_share(path: Option<&Path>) -> Result<Share, CliError> {
    let (text, from) = match path {
        None => {
            return prompt_share("share: ")?.map_err(CliError::usage);
        }
        Some(path) if path == Path::new("-") => (
            text::read_from(std::io::stdin().lock(), MAX_SHARE_FILE_BYTES),
            "standard input".to_owned(),
        ),
        Some(path) => (text::read(path, MAX_SHARE_FILE_BYTES), path.display().to_string()),
    };
    let text = text.map_err(|error| CliError::usage(format!("{from}: {error}")))?;
    Share::parse(text.as_bytes()).map_err(|fault| CliError::usage(format!("{from}: {fault}")))
}

/// Prompts for a share without echo. The inner error is a typing mistake, which can be retried.
fn prompt_share(prompt: &str) -> Result<Result<Share, String>, CliError> {
    let typed = rpassword::prompt_password(prompt).map_err(|error| {
        CliError::usage(format!("no share can be asked for here ({error}): give it in a file"))
    })?;
    let typed = Zeroizing::new(typed.into_bytes());
    Ok(Share::parse(&typed).map_err(|fault| format!("the share: {fault}")))
}

//! `holdfast login` and `holdfast logout`: obtain an access token through the portal into a private
//! file, and remove it. The portal performs the login, so it works with every OIDC provider and
//! with Active Directory.
//!
//! The browser is redirected to a loopback port that is open for a limited time. No secret is read
//! from or written to an argument list, a log or a terminal.

mod callback;

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_auth::fetch::Fetcher;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, time};
use holdfast_core::crypto::system_rng;
use rand::RngExt as _;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use self::callback::{AuthorizationResponse, Callback};
use crate::Context;
use crate::access::token_file;

/// How long the loopback redirect endpoint is still served after a login. A browser that has
/// prefetched the page requests it again when the user opens it.
const CALLBACK_LINGER_WINDOW: Duration = Duration::from_secs(3);

/// Arguments of `holdfast login`.
#[derive(Debug, clap::Args)]
pub struct LoginArgs {
    /// URL of the portal, such as `https://keys.example.org`
    #[arg(long, env = "HOLDFAST_LOGIN_PORTAL", value_name = "URL")]
    portal: String,
    /// Local port for the browser redirect (default: any free port)
    ///
    /// Set it if the browser runs on another machine (ssh -L PORT:127.0.0.1:PORT).
    #[arg(
        long,
        env = "HOLDFAST_LOGIN_PORT",
        value_name = "PORT",
        default_value_t = 0,
        hide_default_value = true
    )]
    port: u16,
    /// Seconds to wait for the browser
    #[arg(long, value_name = "SECONDS", default_value_t = 300,
        value_parser = clap::value_parser!(u64).range(1..=3600))]
    wait: u64,
}

/// Output of `holdfast login`.
#[derive(Debug, Serialize)]
struct LoggedIn {
    actor: String,
    expires_ms: u64,
    file: PathBuf,
}

impl Show for LoggedIn {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().key_values([
            ("logged in as", self.actor.clone()),
            ("expires", time(self.expires_ms)),
            ("access token", self.file.display().to_string()),
        ])
    }
}

/// Output of `holdfast logout`.
#[derive(Debug, Serialize)]
struct LoggedOut {
    removed: bool,
    file: PathBuf,
}

impl Show for LoggedOut {
    fn text_output(&self) -> TextOutput {
        let file = self.file.display();
        TextOutput::new().line(if self.removed {
            format!("{file} is removed; a copy of the token remains valid until it expires")
        } else {
            format!("there is no {file}: not logged in")
        })
    }
}

pub fn run(context: &Context, args: LoginArgs) -> crate::CommandFuture<'_> {
    Box::pin(execute(context, args))
}

async fn execute(context: &Context, args: LoginArgs) -> CommandResult {
    let file = token_file::path(&context.connection)?;
    let LoginArgs { portal, port, wait } = args;
    if !Fetcher::accepts_url(&portal) {
        return Err(CliError::usage("--portal: must be a URL such as https://keys.example.org"));
    }

    let listen_error = |error| CliError::failed(format!("listening on 127.0.0.1:{port}: {error}"));
    let callback = Callback::listen(port).await.map_err(listen_error)?;

    // The verifier is the half of the access token that never enters the browser.
    let verifier = Zeroizing::new(system_rng().random::<[u8; 16]>());
    let challenge = hex::encode(Sha256::digest(verifier.as_slice()));
    let state = hex::encode(system_rng().random::<[u8; 16]>());

    context.printer.progress("open this address in a browser on this machine, and log in there:");
    context.printer.progress(format!(
        "{}/login/command?port={}&state={state}&challenge={challenge}",
        portal.trim_end_matches('/'),
        callback.port
    ));

    let (sender, answers) = mpsc::channel(1);
    let finishing = async {
        let AuthorizationResponse::Granted { code, actor, expires_ms } =
            wait_for_answer(answers, wait).await?
        else {
            return Err(CliError::new(Exit::Denied, "the login was cancelled in the browser"));
        };

        let token = Zeroizing::new(format!("{code}{}", hex::encode(verifier.as_slice())));
        token_file::write(&file, &token)?;
        context.printer.print(&LoggedIn { actor, expires_ms, file })?;

        tokio::time::sleep(CALLBACK_LINGER_WINDOW).await;
        Ok(Exit::Ok)
    };

    tokio::select! {
        Err(error) = callback.serve(&state, sender) => Err(listen_error(error)),
        result = finishing => result,
    }
}

/// Waits up to `wait` seconds for the authorization response from the browser.
async fn wait_for_answer(
    mut answers: mpsc::Receiver<AuthorizationResponse>,
    wait: u64,
) -> Result<AuthorizationResponse, CliError> {
    let response = tokio::time::timeout(Duration::from_secs(wait), answers.recv()).await;
    response.ok().flatten().ok_or_else(|| {
        let message = format!(
            "no browser completed the login within {wait} s. If your browser is on another \
             machine, see `holdfast login --help`, --port"
        );
        CliError::new(Exit::Unavailable, message)
    })
}

pub fn log_out(context: &Context) -> CommandResult {
    let file = token_file::path(&context.connection)?;
    let removed = remove_token_file(&file)?;

    context.printer.print(&LoggedOut { removed, file })?;
    Ok(Exit::Ok)
}

fn remove_token_file(file: &Path) -> Result<bool, CliError> {
    match std::fs::remove_file(file) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(CliError::failed(format!("{}: {error}", file.display()))),
    }
}

//! `holdfast login` and `holdfast logout`: fetch a user's access token from the OIDC provider into
//! a private file, and remove it.
//!
//! The browser is redirected to a loopback port that is open for a limited time. No secret is read
//! from or written to an argument list, a log or a terminal.

mod callback;

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_auth::fetch::Fetcher;
use holdfast_auth::oidc::{Login, LoginClient, LoginError, LoginSecret, Metadata, ProviderError};
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, time};
use holdfast_client::with_causes;
use holdfast_core::domain::{FieldError, Issuer};
use serde::Serialize;
use tokio::sync::mpsc;

use self::callback::{AuthorizationResponse, Callback};
use crate::Context;
use crate::token_file;

/// Timeout for a request to the OIDC provider.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the loopback redirect endpoint is still served after a login. A browser that has
/// prefetched the page requests it again when the user opens it.
const CALLBACK_LINGER_WINDOW: Duration = Duration::from_secs(3);

/// Arguments of `holdfast login`.
#[derive(Debug, clap::Args)]
pub struct LoginArgs {
    /// Issuer URL of the OIDC provider, as configured on the servers
    #[arg(long, env = "HOLDFAST_LOGIN_ISSUER", value_name = "URL")]
    issuer: String,
    /// OAuth client id of this program (a public client, without a secret)
    #[arg(long, env = "HOLDFAST_LOGIN_CLIENT_ID", value_name = "ID")]
    client_id: String,
    /// CA (PEM) of the provider's certificate; no other CA is trusted
    #[arg(long, env = "HOLDFAST_LOGIN_CA", value_name = "FILE")]
    provider_ca: PathBuf,
    /// OAuth scopes to request
    #[arg(long, env = "HOLDFAST_LOGIN_SCOPE", value_name = "WORDS", default_value = "openid")]
    scope: String,
    /// Resource indicator for the token, if the provider needs one (RFC 8707)
    #[arg(long, env = "HOLDFAST_LOGIN_RESOURCE", value_name = "URI")]
    resource: Option<String>,
    /// Local port for the browser redirect (default: any free port)
    ///
    /// Set it if the provider needs a fixed port (AD FS), or if the browser runs on another machine
    /// (ssh -L PORT:127.0.0.1:PORT).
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
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    expires_ms: u64,
    file: PathBuf,
}

impl Show for LoggedIn {
    fn text_output(&self) -> TextOutput {
        let subject = self.subject.clone();
        TextOutput::new().key_values([
            ("subject", subject.unwrap_or_else(|| "the token has no sub".to_owned())),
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

pub async fn run(context: &Context, args: LoginArgs) -> CommandResult {
    let file = token_file::path(&context.connection)?;
    let issuer: Issuer = args
        .issuer
        .parse()
        .map_err(|error: FieldError| CliError::usage(format!("--issuer: {}", error.what)))?;
    let fetcher = Fetcher::new(&args.provider_ca, PROVIDER_TIMEOUT)
        .map_err(|error| CliError::usage(format!("--provider-ca: {}", with_causes(&error))))?;
    let metadata = Metadata::discover(&fetcher, &issuer).await.map_err(provider_failed)?;
    let port = args.port;
    let listening = |error| CliError::failed(format!("listening on 127.0.0.1:{port}: {error}"));
    let callback = Callback::listen(port).await.map_err(listening)?;
    let LoginArgs { client_id, scope, resource, wait, .. } = args;
    let client = LoginClient { issuer, client_id, scope, resource };
    let secret = LoginSecret::generate();
    let login = Login::new(&secret, &metadata, client, callback.url().to_owned());
    let login = login.map_err(login_failed)?;
    context.printer.progress("open this address in a browser on this machine, and log in there:");
    context.printer.progress(login.url());
    let (sender, answers) = mpsc::channel(1);
    let finishing = async {
        let code = answer(answers, wait).await?.map_err(login_failed)?;
        let token = login.redeem(&fetcher, &code, None).await.map_err(login_failed)?;
        token_file::write(&file, &token.token)?;
        context.printer.print(&LoggedIn {
            subject: token.subject,
            expires_ms: token.expires_s.unwrap_or_default().saturating_mul(1000),
            file,
        })?;
        tokio::time::sleep(CALLBACK_LINGER_WINDOW).await;
        Ok(Exit::Ok)
    };
    tokio::select! {
        Err(error) = callback.serve(&login, sender) => Err(listening(error)),
        done = finishing => done,
    }
}

/// Waits up to `wait` seconds for the authorization response from the browser.
async fn answer(
    mut answers: mpsc::Receiver<AuthorizationResponse>,
    wait: u64,
) -> Result<AuthorizationResponse, CliError> {
    let first = tokio::time::timeout(Duration::from_secs(wait), answers.recv()).await;
    first.ok().flatten().ok_or_else(|| {
        let what = format!(
            "no browser completed the login within {wait} s. If your browser is on another machine, see `holdfast login --help`, --port"
        );
        CliError::new(Exit::Unavailable, what)
    })
}

pub fn log_out(context: &Context) -> CommandResult {
    let file = token_file::path(&context.connection)?;
    let removed = remove(&file)?;
    context.printer.print(&LoggedOut { removed, file })?;
    Ok(Exit::Ok)
}

fn remove(file: &Path) -> Result<bool, CliError> {
    match std::fs::remove_file(file) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(CliError::failed(format!("{}: {error}", file.display()))),
    }
}

fn provider_failed(error: ProviderError) -> CliError {
    CliError::new(Exit::Unavailable, error.to_string())
}

fn login_failed(error: LoginError) -> CliError {
    let exit = match error {
        LoginError::Refused(_) => Exit::Denied,
        LoginError::Fetch(_) => Exit::Unavailable,
        LoginError::Endpoint(_) | LoginError::Foreign(_) | LoginError::Answer(_) => Exit::Failed,
    };
    CliError::new(exit, error.to_string())
}

//! `holdfast login` and `holdfast logout`: a person's access token, from their OIDC provider into a file of theirs.
//!
//! The browser comes back to a port of this machine that is open for a limited time. No secret comes from or goes to an argument list, a
//! log or a terminal.

mod callback;

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_auth::fetch::Fetcher;
use holdfast_auth::oidc::{Login, LoginClient, LoginError, LoginSecret, Metadata, ProviderError};
use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Sheet, Show, time};
use holdfast_client::with_causes;
use holdfast_core::domain::{FieldError, Issuer};
use serde::Serialize;
use tokio::sync::mpsc;

use self::callback::{Answer, Callback};
use crate::Context;
use crate::token_file;

/// How long a question to the provider may take.
const ASKING: Duration = Duration::from_secs(10);
/// How long browsers are answered after a login: one that has loaded the page ahead asks again once its person opens it.
const AFTERWARDS: Duration = Duration::from_secs(3);

/// Where and as what to log in.
#[derive(Debug, clap::Args)]
pub struct LoginArgs {
    /// URL of the OIDC provider, as the servers have it
    #[arg(long, env = "HOLDFAST_LOGIN_ISSUER", value_name = "URL")]
    issuer: String,
    /// Client id of this program at the provider: a public client, without a secret
    #[arg(long, env = "HOLDFAST_LOGIN_CLIENT_ID", value_name = "ID")]
    client_id: String,
    /// CA of the provider's certificate (PEM); no other one is trusted
    #[arg(long, env = "HOLDFAST_LOGIN_CA", value_name = "FILE")]
    provider_ca: PathBuf,
    /// Scopes to ask for
    #[arg(long, env = "HOLDFAST_LOGIN_SCOPE", value_name = "WORDS", default_value = "openid")]
    scope: String,
    /// The service that the token is to be for, if the provider has to be told (RFC 8707)
    #[arg(long, env = "HOLDFAST_LOGIN_RESOURCE", value_name = "URI")]
    resource: Option<String>,
    /// Port of this machine that the browser is redirected to, for a provider that has to know it (AD FS) or a browser on another machine (ssh -L
    /// PORT:127.0.0.1:PORT); any free one by default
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

/// What came of a login.
#[derive(Debug, Serialize)]
struct LoggedIn {
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    expires_ms: u64,
    file: PathBuf,
}

impl Show for LoggedIn {
    fn sheet(&self) -> Sheet {
        let subject = self.subject.clone();
        Sheet::new().facts([
            ("subject", subject.unwrap_or_else(|| "the token has no sub".to_owned())),
            ("expires", time(self.expires_ms)),
            ("access token", self.file.display().to_string()),
        ])
    }
}

/// What came of a logout.
#[derive(Debug, Serialize)]
struct LoggedOut {
    removed: bool,
    file: PathBuf,
}

impl Show for LoggedOut {
    fn sheet(&self) -> Sheet {
        let file = self.file.display();
        Sheet::new().line(if self.removed {
            format!("{file} is removed; a copy of the token is good until it expires")
        } else {
            format!("there is no {file}: nobody was logged in")
        })
    }
}

pub async fn run(context: &Context, args: LoginArgs) -> Done {
    let file = token_file::path(&context.connection)?;
    let issuer: Issuer = args
        .issuer
        .parse()
        .map_err(|error: FieldError| CliError::usage(format!("--issuer: {}", error.what)))?;
    let fetcher = Fetcher::new(&args.provider_ca, ASKING)
        .map_err(|error| CliError::usage(format!("--provider-ca: {}", with_causes(&error))))?;
    let metadata = Metadata::discover(&fetcher, &issuer).await.map_err(provider_failed)?;
    let port = args.port;
    let listening = |error| CliError::failed(format!("listening on 127.0.0.1:{port}: {error}"));
    let callback = Callback::listen(port).await.map_err(listening)?;
    let LoginArgs { client_id, scope, resource, wait, .. } = args;
    let client = LoginClient { issuer, client_id, scope, resource };
    let secret = LoginSecret::draw();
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
        tokio::time::sleep(AFTERWARDS).await;
        Ok(Exit::Ok)
    };
    tokio::select! {
        Err(error) = callback.serve(&login, sender) => Err(listening(error)),
        done = finishing => done,
    }
}

/// What a browser brings within so many seconds.
async fn answer(mut answers: mpsc::Receiver<Answer>, wait: u64) -> Result<Answer, CliError> {
    let first = tokio::time::timeout(Duration::from_secs(wait), answers.recv()).await;
    first.ok().flatten().ok_or_else(|| {
        let what = format!(
            "no browser came back with an answer within {wait} s. If yours is on another machine, see `holdfast login --help`, --port"
        );
        CliError::new(Exit::Unavailable, what)
    })
}

pub fn log_out(context: &Context) -> Done {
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

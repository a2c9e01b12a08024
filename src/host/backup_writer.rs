//! `holdfast backup-writer`: what tools call that copy a server's files or disk, and know nothing of it. docs/backup.md, "Copies by other tools".

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_cli::Context;
use holdfast_cli::token::ttl;
use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Sheet, Show, time};
use holdfast_client::with_causes;
use holdfast_core::clock::SystemClock;
use holdfast_core::fs::{Fs, StdFs};
use holdfast_replication::raft::{LONGEST_FREEZE, ask_own};
use holdfast_replication::storage::layout::DataDir;
use holdfast_server::config::{Config, Sources};
use holdfast_state::StateVersion;
use serde::Serialize;

/// What a tool asks for.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum WriterCommand {
    /// Hold this host's server still, so that its files can be copied. The other servers go on
    Freeze {
        /// When it goes on by itself, if nobody says so before; 10m at most
        #[arg(long = "for", value_name = "TIME", default_value = "60s", value_parser = ttl)]
        at_most: Duration,
        #[command(flatten)]
        sources: Box<Sources>,
    },
    /// Let the server go on. That it was not frozen is no error
    Thaw(Box<Sources>),
    /// Say whether the server holds still
    Status(Box<Sources>),
    /// Say what belongs to this server: paths to copy and to leave out, in the order of restoring
    Identify(Box<Sources>),
}

pub(crate) async fn run(context: &Context, command: WriterCommand) -> Done {
    let load =
        |sources: Box<Sources>| sources.load().map_err(|error| CliError::usage(error.to_string()));
    match command {
        WriterCommand::Freeze { at_most, sources } => {
            if at_most > LONGEST_FREEZE {
                return Err(CliError::usage("--for: must be at most 10m"));
            }
            let config = load(sources)?;
            if !runs(&config)? {
                let what = "the server does not run: its files don't change";
                context.printer.print(&WriterView { frozen: false, since_ms: 0, what })?;
                return Ok(Exit::Ok);
            }
            ask(&config, Some(at_most)).await?;
            show(context, &config)
        }
        WriterCommand::Thaw(sources) => {
            let config = load(sources)?;
            let was = runs(&config)? && ask(&config, None).await?;
            // The examples in `deploy/backup` look for the first one.
            let what = if was { "the server goes on" } else { "the server was not frozen" };
            context.printer.print(&WriterView { frozen: false, since_ms: 0, what })?;
            Ok(Exit::Ok)
        }
        WriterCommand::Status(sources) => show(context, &load(sources)?),
        WriterCommand::Identify(sources) => {
            let file = sources.config.clone();
            let config = load(sources)?;
            context.printer.print(&IdentifyView::of(&config, file.as_deref()))?;
            Ok(Exit::Ok)
        }
    }
}

fn runs(config: &Config) -> Result<bool, CliError> {
    let used = DataDir::is_in_use(&Fs::from(StdFs), &config.data_dir);
    used.map_err(|error| CliError::failed(error.to_string()))
}

/// Asks the server over its peer port, as itself: whoever can read its key may.
async fn ask(config: &Config, at_most: Option<Duration>) -> Result<bool, CliError> {
    let listen = config.peer_listen;
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    let address = SocketAddr::new(ip, listen.port()).to_string();
    let options = config.node_options(StateVersion::NEWEST);
    let asked = ask_own(&options, address, Arc::new(SystemClock), at_most).await;
    asked.map_err(|error| CliError::failed(with_causes(&error)))
}

fn show(context: &Context, config: &Config) -> Done {
    let since = DataDir::frozen_since(&Fs::from(StdFs), &config.data_dir);
    let since = since.map_err(|error| CliError::failed(error.to_string()))?;
    let what = match since {
        Some(_) if runs(config)? => "the server holds still",
        Some(_) => "this is a copy, or the server was killed while it held still",
        None => "the server is not frozen",
    };
    let since_ms = since.map_or(0, |since| since.as_millis());
    context.printer.print(&WriterView { frozen: since.is_some(), since_ms, what })?;
    Ok(Exit::Ok)
}

#[derive(Serialize)]
struct WriterView {
    frozen: bool,
    since_ms: u64,
    #[serde(skip)]
    what: &'static str,
}

impl Show for WriterView {
    fn sheet(&self) -> Sheet {
        let since =
            if self.frozen { format!(", since {}", time(self.since_ms)) } else { String::new() };
        Sheet::new().line(format!("{}{since}", self.what))
    }
}

#[derive(Serialize)]
struct IdentifyView {
    components: Vec<Component>,
}

/// What is restored together. They are in the order of restoring.
#[derive(Serialize)]
struct Component {
    name: &'static str,
    what: &'static str,
    paths: Vec<String>,
    leave_out: Vec<String>,
}

impl IdentifyView {
    fn of(config: &Config, file: Option<&Path>) -> Self {
        let text = |path: &Path| path.display().to_string();
        let tls = &config.tls;
        let files = [&tls.node_ca, &tls.agent_ca, &tls.operator_ca, &tls.cert, &tls.key];
        let files = file.into_iter().chain(files.map(std::path::PathBuf::as_path));
        let data = |name: &str| text(&config.data_dir.join(name));
        let mut components = vec![
            Component {
                name: "configuration",
                what: "the configuration and certificates of this server",
                paths: files.map(text).collect(),
                leave_out: Vec::new(),
            },
            Component {
                name: "state",
                what: "recovery keys (sealed), compliance, audit trail, roles. Freeze before copying, thaw afterwards",
                paths: vec![text(&config.data_dir)],
                // The first is made anew from the rest; the others are of no use in a copy.
                leave_out: vec![data("view"), data("LOCK"), data("*.tmp")],
            },
        ];
        components.extend(config.auto_unseal_key_file.as_deref().map(|path| Component {
            name: "root-key",
            what: "opens the keys: keep it in another place than the other components",
            paths: vec![text(path)],
            leave_out: Vec::new(),
        }));
        Self { components }
    }
}

impl Show for IdentifyView {
    fn sheet(&self) -> Sheet {
        self.components.iter().fold(Sheet::new(), |sheet, component| {
            let sheet = sheet.line(format!("{}: {}", component.name, component.what));
            let sheet =
                component.paths.iter().fold(sheet, |sheet, path| sheet.line(format!("  {path}")));
            component
                .leave_out
                .iter()
                .fold(sheet, |sheet, path| sheet.line(format!("  without {path}")))
        })
    }
}

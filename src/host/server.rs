//! `holdfast server`: runs one, or tells a stopped one where the others are.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::process::ExitCode;

use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Printer, Sheet, Show, finish};
use holdfast_client::{Address, with_causes};
use holdfast_core::domain::NodeId;
use holdfast_core::fs::StdFs;
use holdfast_replication::storage::addresses::Addresses;
use holdfast_replication::storage::layout::{DataDir, ExpectedIdentity};
use holdfast_server::config::{Config, Sources};
use holdfast_state::StateVersion;
use serde::Serialize;

/// What to do with a server of this machine.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
// The arguments below are of a type with the same name, and clap wants one group of each name.
#[group(skip)]
pub(crate) struct ServerArgs {
    #[command(subcommand)]
    command: Option<ServerCommand>,
    #[command(flatten)]
    run: holdfast_server::ServerArgs,
}

#[derive(Debug, clap::Subcommand)]
enum ServerCommand {
    /// Tell a stopped server the new addresses of the servers of its cluster. Only needed when most of them have moved, so that nobody
    /// leads; a single server that moves tells the others by itself
    SetAddress(Box<SetAddressArgs>),
}

#[derive(Debug, clap::Args)]
struct SetAddressArgs {
    /// A server and where the others reach it: ID=PEER_HOST:PORT; several times
    #[arg(required = true, value_name = "ID=PEER")]
    nodes: Vec<PlaceArg>,
    #[command(flatten)]
    sources: Sources,
}

/// A server and its peer address, as written on the command line.
#[derive(Debug, Clone)]
struct PlaceArg(NodeId, String);

impl std::str::FromStr for PlaceArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || "must be ID=PEER_HOST:PORT".to_owned();
        let (id, address) = text.split_once('=').ok_or_else(bad)?;
        let id: u64 = id.parse().ok().filter(|id| *id > 0).ok_or_else(bad)?;
        let address = address.parse::<Address>().map_err(|error| error.what.to_string())?;
        Ok(Self(NodeId::new(id), address.to_string()))
    }
}

/// Runs it; the exit code.
pub(crate) fn run(args: ServerArgs, printer: Printer) -> ExitCode {
    match args.command {
        None => holdfast_server::run(args.run, StateVersion::NEWEST),
        Some(ServerCommand::SetAddress(args)) => finish(set_address(*args, printer), printer),
    }
}

fn set_address(args: SetAddressArgs, printer: Printer) -> Done {
    let config = args.sources.load().map_err(|error| CliError::usage(error.to_string()))?;
    check_user(&config)?;
    let failed = |error: &dyn std::error::Error| CliError::failed(with_causes(error));
    if Addresses::read(&StdFs.into(), &config.data_dir).map_err(|error| failed(&error))?.is_none() {
        let what = format!("{}: no server of a cluster has run here", config.data_dir.display());
        return Err(CliError::failed(what));
    }
    let expected = ExpectedIdentity { cluster: config.cluster_id, node: config.node_id };
    // A server that runs has it locked.
    let data_dir = DataDir::open_or_create(StdFs, &config.data_dir, expected);
    let data_dir = data_dir.map_err(|error| failed(&error))?;
    let mut addresses = data_dir.addresses().map_err(|error| failed(&error))?;
    for PlaceArg(id, address) in args.nodes {
        if id == config.node_id && address != config.peer_address {
            let what = format!(
                "this server is node {id}, and its configuration says peer_address = {:?}: correct one of them",
                config.peer_address
            );
            return Err(CliError::usage(what));
        }
        if !addresses.set(id, &address) {
            let members: Vec<_> = addresses.recorded().map(|(id, _)| id.to_string()).collect();
            let what = format!("node {id} is not a member; the members are {}", members.join(", "));
            return Err(CliError::new(Exit::NotFound, what));
        }
    }
    let members = places(&addresses)?;
    data_dir.keep_addresses(&addresses).map_err(|error| failed(&error))?;
    printer.print(&PlacesView { members })?;
    Ok(Exit::Ok)
}

/// What root writes the server could not read.
pub(crate) fn check_user(config: &Config) -> Result<(), CliError> {
    let path = config.data_dir.display();
    let owner = std::fs::metadata(&config.data_dir)
        .map_err(|error| CliError::failed(format!("{path}: {error}")))?
        .uid();
    if owner == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let what = format!(
        "{path} belongs to another user: run this as the one that runs the server (runuser -u holdfast -- ...)"
    );
    Err(CliError::failed(what))
}

/// All members with where they are now; no two are at one address.
fn places(addresses: &Addresses) -> Result<Vec<PlaceView>, CliError> {
    let mut taken = BTreeMap::new();
    addresses
        .recorded()
        .map(|(id, recorded)| {
            let address = addresses.set_instead_of(id, recorded).unwrap_or(recorded);
            if let Some(other) = taken.insert(address.to_owned(), id) {
                let what = format!("node {other} and node {id} can't both be at {address}");
                return Err(CliError::usage(what));
            }
            let (peer_address, recorded) = (address.to_owned(), recorded.to_owned());
            Ok(PlaceView { node_id: id.get(), peer_address, recorded })
        })
        .collect()
}

#[derive(Debug, Serialize)]
struct PlacesView {
    members: Vec<PlaceView>,
}

#[derive(Debug, Serialize)]
struct PlaceView {
    node_id: u64,
    peer_address: String,
    recorded: String,
}

impl Show for PlacesView {
    fn sheet(&self) -> Sheet {
        let rows = self.members.iter().map(|member| {
            [member.node_id.to_string(), member.peer_address.clone(), member.recorded.clone()]
        });
        Sheet::new().table(["node", "peer address", "in the log"], rows)
    }
}

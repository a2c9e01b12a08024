//! `holdfast setup server`: sets up the first server of a cluster, or one that joins by invitation.

use std::path::{Path, PathBuf};

use holdfast_cli::Context;
use holdfast_cli::pki::{CaKind, OperatorFiles, Pki, Subject, Term};
use holdfast_client::Client;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Printer, Show, TextOutput};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{DeviceKey, RootKey, system_rng};
use holdfast_core::domain::{ClusterId, NodeId, OperatorName, Role};
use holdfast_proto::v1;
use holdfast_replication::raft::restored_node_id;
use serde::Serialize;
use zeroize::Zeroizing;

use super::custody::{CustodyArgs, restored_copy};
use super::host;
use super::invite::{Admission, Invitation, request_admission};
use super::steps::Steps;
use crate::custody::offline_copy;
use crate::restore::{RestoreArgs, RestoredView, restore_here};

/// Arguments of `holdfast setup server`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetupArgs {
    /// DNS name or IP address of this host
    ///
    /// Agents, operators and the other servers use it to reach the host.
    #[arg(long, value_name = "HOST")]
    host: String,
    /// Join a cluster with an invitation from `holdfast cluster invite`
    ///
    /// The invitation is read from FILE. Without FILE, paste it when prompted.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    join: Option<PathBuf>,
    /// First administrator of a new cluster
    ///
    /// This operator can also disclose keys until that role is revoked.
    #[arg(long, value_name = "NAME", default_value = "admin", conflicts_with = "join")]
    admin: OperatorName,
    #[command(flatten)]
    custody: CustodyArgs,
    #[command(flatten)]
    restored: RestoredArgs,
}

/// Options for the first server of a cluster that has lost all its other servers.
#[derive(Debug, clap::Args)]
struct RestoredArgs {
    /// Restore the cluster from this backup (a file or s3://BUCKET/PREFIX/NAME)
    ///
    /// Requires --pki, and the root key or its shares.
    #[arg(long, value_name = "BACKUP", requires = "pki", conflicts_with_all = ["join", "admin"])]
    restore: Option<String>,
    /// PKI directory with the cluster's CAs
    #[arg(long, value_name = "DIR", requires = "restore")]
    pki: Option<PathBuf>,
    /// File with the root key that was current when the backup was created
    ///
    /// If it is on a removable medium, it counts as the verified offline copy, and the root key is
    /// encrypted with this host's TPM.
    #[arg(long, value_name = "FILE", requires = "restore")]
    root_key: Option<PathBuf>,
    /// File with a share of that root key, instead of --root-key (repeat for each share)
    ///
    /// Without a root key, the shares are prompted for without echo.
    #[arg(
        long = "share-file",
        value_name = "FILE",
        requires = "restore",
        conflicts_with = "root_key"
    )]
    share_files: Vec<PathBuf>,
    /// Audit export or feed file; lists the changes that the restore undoes (repeatable)
    #[arg(long = "audit-file", value_name = "FILE", requires = "restore")]
    audit_files: Vec<PathBuf>,
}

const ALREADY_A_SERVER: &str = "this host is a server already. If that server is decommissioned and its data is not needed: `systemctl disable --now holdfast`, and move /etc/holdfast and \
                     /var/lib/holdfast away";

pub(super) async fn run(context: &Context, args: SetupArgs) -> CommandResult {
    if host::has_joined() {
        Steps::discard_journal();
    }
    Steps::check()?;
    if host::is_set_up() {
        if args.join.is_some() || args.restored.restore.is_some() {
            return Err(CliError::new(Exit::Conflict, ALREADY_A_SERVER));
        }
        context.printer.progress("this host is a server already; nothing was changed");
        return Ok(Exit::Ok);
    }
    host::check()?;
    args.custody.check()?;
    let invitation =
        args.join.as_deref().map(|file| Invitation::read(context, file)).transpose()?;
    if let Some(invitation) = &invitation {
        invitation.check_host(&args.host)?;
    }
    let mut steps = Steps::begin(context.printer)?;
    let printer = context.printer;
    let done = match (invitation, &args.restored) {
        (Some(invitation), _) => join_cluster(&mut steps, printer, &args, &invitation)
            .await
            .and_then(|view| printer.print(&view)),
        (None, RestoredArgs { restore: Some(backup), pki: Some(pki), .. }) => {
            restored(&mut steps, context, &args, (backup, pki))
                .await
                .and_then(|view| printer.print(&view))
        }
        (None, _) => first(&mut steps, context, &args).await.and_then(|view| printer.print(&view)),
    };
    match done {
        Ok(()) => steps.complete().and_then(|()| args.custody.report(printer)).map(|()| Exit::Ok),
        Err(error) => {
            context.printer.progress(format!("failed: {error}"));
            steps.undo_all();
            Err(error)
        }
    }
}

async fn restored(
    steps: &mut Steps,
    context: &Context,
    args: &SetupArgs,
    (backup, pki): (&str, &Path),
) -> Result<RestoredView, CliError> {
    steps.announce("certificates");
    let (pki, administrator) = (Pki::open(pki)?, host::certificate_in(pki)?);
    renew_if_expired(steps, &pki, &administrator)?;
    let root = args.restored.root_key.as_deref().map(offline_copy::read).transpose()?;
    let (cluster, node) = (pki.cluster(), restored_node_id());
    let copy = restored_copy(args.restored.root_key.as_deref(), root.as_ref(), cluster)?;
    let subject = Subject::Node { id: node, hosts: vec![args.host.clone()] };
    let issued = pki.issue_in_memory(&subject, Term::Default, SystemClock.now())?;
    let admission = Admission {
        node,
        certificate: issued.certificate_pem.clone(),
        cas: pki.ca_texts()?,
        configuration: format!("cluster_id = \"{cluster}\"\n{copy}"),
        root,
    };
    host::user(steps)?;
    server_files(steps, args, &admission, issued.private_key_pem().as_bytes())?;
    steps.announce("restoring the state");
    host::data(steps)?;
    let mut connection = context.connection.clone();
    connection.key = Some(administrator.with_extension("key"));
    connection.cert = Some(administrator);
    let own = Context { connection, printer: context.printer };
    let config = host::etc("server.toml");
    let RestoredArgs { share_files, audit_files, .. } = &args.restored;
    let restore =
        RestoreArgs::for_new_host(backup, share_files.clone(), audit_files.clone(), config);
    let mut view = restore_here(&own, restore).await?;
    host::own_data()?;
    host::service(steps).await?;
    host::backup_writer(steps)?;
    view.runs = true;
    Ok(view)
}

/// Renews the administrator's certificate in the PKI directory with the CA's key if it has expired.
/// The restore and the commands that follow it need that certificate, and no server can renew it.
fn renew_if_expired(steps: &Steps, pki: &Pki, certificate: &Path) -> Result<(), CliError> {
    let mut files = OperatorFiles::load(certificate, &certificate.with_extension("key"))?;
    let now = SystemClock.now();
    if files.not_after() < now {
        steps.announce(format!("renewing {}, which has expired", certificate.display()));
        if let Some((file, password)) = files.renew(&pki.renewal_key(&files, now)?)? {
            steps.announce(format!("the new password of {}: {password}", file.display()));
        }
    }
    Ok(())
}

async fn first(
    steps: &mut Steps,
    context: &Context,
    args: &SetupArgs,
) -> Result<SetupView, CliError> {
    host::user(steps)?;
    steps.announce("certificates and the root key");
    let (dir, now) = (host::etc("pki"), SystemClock.now());
    steps.directory(&dir, 0o700)?;
    let pki = Pki::init(&dir, ClusterId::new(uuid::Uuid::new_v4()), now)?;
    let node = Subject::Node { id: NodeId::new(1), hosts: vec![args.host.clone()] };
    let issued = pki.issue_in_memory(&node, Term::Default, now)?;
    let administrator = Subject::Operator(args.admin.clone());
    pki.issue(&administrator, Term::Default, &dir.join("administrator"), now)?;
    let root = RootKey::generate(&mut system_rng());
    let copy = args.custody.write_copy(steps, &root, pki.cluster())?;
    let admission = Admission {
        node: NodeId::new(1),
        certificate: issued.certificate_pem.clone(),
        cas: pki.ca_texts()?,
        configuration: format!("cluster_id = \"{}\"\n{copy}", pki.cluster()),
        root: Some(root),
    };
    server_files(steps, args, &admission, issued.private_key_pem().as_bytes())?;
    host::service(steps).await?;
    host::backup_writer(steps)?;
    steps.announce("cluster");
    let client = host::administrator(context)?.client()?;
    let spec = v1::NodeSpec {
        node_id: 1,
        client_address: format!("{}:7401", args.host),
        peer_address: format!("{}:7402", args.host),
    };
    client.init_cluster(vec![spec], &args.admin, &pki.signer(now)?).await?;
    host::wait_until_joined().await?;
    grant(&client, &args.admin).await?;
    client.create_agent_ca(1).await?;
    Ok(SetupView { node_id: 1, cluster_id: pki.cluster().to_string(), first: true })
}

/// Grants the help desk role to the first administrator, so that the first key can be disclosed
/// before there is a help desk. Administrators can grant themselves any role anyway.
async fn grant(client: &Client, admin: &OperatorName) -> Result<(), CliError> {
    Ok(client.grant(admin, Role::HelpDesk).await.map(drop)?)
}

async fn join_cluster(
    steps: &mut Steps,
    printer: Printer,
    args: &SetupArgs,
    invitation: &Invitation,
) -> Result<SetupView, CliError> {
    steps.announce(format!("asking {} for admission", invitation.address()));
    let key = DeviceKey::generate().map_err(|error| CliError::failed(error.to_string()))?;
    let (admission, renewals) = request_admission(invitation, &key, printer).await?;
    let key_file = Zeroizing::new([key.expose_pem().as_str(), renewals.as_str()].concat());
    host::user(steps)?;
    server_files(steps, args, &admission, key_file.as_bytes())?;
    host::service(steps).await?;
    host::backup_writer(steps)?;
    steps.announce("waiting until this server has the state and a vote. `cluster invite` reports if this server is unreachable");
    host::wait_until_joined().await?;
    let cluster_id = host::config()?.cluster_id.to_string();
    Ok(SetupView { node_id: admission.node.get(), cluster_id, first: false })
}

/// Writes a server's certificates, keys and configuration, regardless of which host issued the
/// certificate.
fn server_files(
    steps: &mut Steps,
    args: &SetupArgs,
    admission: &Admission,
    private_key: &[u8],
) -> Result<(), CliError> {
    steps.announce("files in /etc/holdfast");
    for (kind, ca) in CaKind::ALL.iter().zip(&admission.cas) {
        host::public(steps, &format!("{}-ca.pem", kind.as_str()), ca.as_bytes())?;
    }
    host::public(steps, "node.pem", admission.certificate.as_bytes())?;
    host::secret(steps, "node.key", private_key, 0o600)?;
    let store = |root| args.custody.store(steps, root, &admission.configuration);
    let key_file = admission.root.as_ref().map(store).transpose()?;
    let text = configuration(&args.host, admission, key_file)?;
    host::public(steps, "server.toml", text.as_bytes())
}

/// Returns this server's configuration: the shared settings of the admitting server, with its own
/// id, addresses and paths.
fn configuration(
    host: &str,
    admission: &Admission,
    key_file: Option<&str>,
) -> Result<String, CliError> {
    let mut table: toml::Table = admission.configuration.parse().map_err(|error| {
        CliError::failed(format!("the configuration that came with the admission: {error}"))
    })?;
    let data = Path::new("/var/lib/holdfast/data");
    let mut set = |key: &str, value: toml::Value| drop(table.insert(key.to_owned(), value));
    let text = |value: &str| toml::Value::String(value.to_owned());
    set("node_id", i64::try_from(admission.node.get()).unwrap_or(i64::MAX).into());
    set("data_dir", text(&data.display().to_string()));
    for (name, port, at) in
        [("client", 7401, "0.0.0.0"), ("peer", 7402, "0.0.0.0"), ("http", 7403, "127.0.0.1")]
    {
        set(&format!("{name}_listen"), text(&format!("{at}:{port}")));
        if name != "http" {
            set(&format!("{name}_address"), text(&format!("{host}:{port}")));
        }
    }
    if let Some(key_file) = key_file {
        set("auto_unseal_key_file", text(key_file));
    }
    let server_files = [
        ("node_ca", "node-ca.pem"),
        ("agent_ca", "agent-ca.pem"),
        ("operator_ca", "operator-ca.pem"),
        ("cert", "node.pem"),
        ("key", "node.key"),
    ];
    let server_files = server_files
        .map(|(key, name)| (key.to_owned(), text(&host::etc(name).display().to_string())));
    set("tls", toml::Value::Table(server_files.into_iter().collect()));
    let table = toml::to_string(&table).map_err(|error| CliError::failed(error.to_string()))?;
    Ok(format!(
        "# Written by `holdfast setup server`. All keys: deploy/examples/node1.toml. After a change:\n\
         # runuser -u holdfast -- holdfast config check --config /etc/holdfast/server.toml && systemctl restart holdfast\n{table}"
    ))
}

#[derive(Serialize)]
struct SetupView {
    node_id: u64,
    cluster_id: String,
    #[serde(skip)]
    first: bool,
}

impl Show for SetupView {
    fn text_output(&self) -> TextOutput {
        let sheet = TextOutput::new()
            .line(format!("this host is server {} of cluster {}", self.node_id, self.cluster_id));
        if !self.first {
            return sheet;
        }
        sheet
            .line("Next:")
            .line("  1. For each of the other two hosts: `holdfast cluster invite --host NAME` here, then run the printed command on that host.")
            .line("  2. `holdfast setup check`: escrows a test key and discloses it.")
            .line("  3. Keep a copy of the root key in a safe: without it no key can ever be opened again.")
            .line("  4. Move /etc/holdfast/pki to a machine that is not a server: its keys can be used to impersonate any user or device.")
            .line("  5. `holdfast enrol token create --group NAME --count N --out FILE`: creates the set-up file for your devices.")
    }
}

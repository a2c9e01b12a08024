//! `holdfast cluster invite`: admits one new server while an administrator waits for it.
//!
//! The order is: the administrator confirms the code; the cluster commits the audit record and
//! denies the new certificate; the new server receives the certificate and the root key; it becomes
//! a member; its certificate is allowed. If this process ends early, the certificate stays denied.

mod joiner;
mod listener;
mod protocol;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use holdfast_cli::Context;
use holdfast_cli::pki::{CaKind, Pki};
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Printer, TextOutput};
use holdfast_client::{Client, with_causes};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{RootKeyTransfer, certificate_pem, system_rng};
use holdfast_core::domain::{Actor, DenialSubject, Fingerprint, NodeId};
use holdfast_core::fs::text;
use holdfast_core::tls::{Identity, IncomingOptions, anonymous_port_config, incoming};
use holdfast_proto::setup::v1 as pb;
use holdfast_proto::setup::v1::join_service_server::JoinServiceServer;
use holdfast_proto::v1;
use holdfast_server::config::Config;
use holdfast_state::Rejection;
use rustls_pki_types::ServerName;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tonic::Status;
use tonic::transport::Server;

use super::host;
use crate::custody::configured_root_key;

pub(super) use joiner::{Admission, request_admission};
use listener::{Candidate, JoinListener};
pub(super) use protocol::Invitation;

/// Time from printing an invitation until its code must be confirmed.
const INVITATION_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum time that the join listener gets at shutdown to deliver a refusal to the candidate.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for an admitted server to start, so that it can be added as a learner.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time before failed attempts to add the new server are reported.
const FAILURE_REPORT_DELAY: Duration = Duration::from_secs(10);
/// The configuration keys that all servers of a cluster share, which a new server copies unchanged.
const SHARED_CONFIG_KEYS: [&str; 11] = [
    "cluster_id",
    "public_addresses",
    "client_proxies",
    "root_key_copy_check",
    "peer_unseal",
    "lock_memory",
    "log",
    "raft",
    "storage",
    "limits",
    "backup",
];

/// Arguments of `holdfast cluster invite`.
#[derive(Debug, clap::Args)]
pub(crate) struct InviteArgs {
    /// DNS name or IP address of the new host
    ///
    /// Agents, operators and the other servers use it to reach the host.
    #[arg(long, value_name = "HOST", value_parser = host_name)]
    host: String,
    /// Do not ask to confirm the code (for automation)
    ///
    /// The first machine that presents the invitation gets the root key, so keep the invitation
    /// secret.
    #[arg(long)]
    skip_confirmation: bool,
    /// PKI directory from `holdfast setup server` or `holdfast pki init`
    #[arg(long, value_name = "DIR", default_value = "/etc/holdfast/pki")]
    pki: PathBuf,
    /// IP address and port to listen on for the new server
    #[arg(long, default_value = "0.0.0.0:7405")]
    listen: SocketAddr,
    /// Node id of the new server (default: the next id)
    ///
    /// Never reuse the id of a removed server.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
}

fn host_name(text: &str) -> Result<String, &'static str> {
    let valid = ServerName::try_from(text).is_ok();
    valid.then(|| text.to_owned()).ok_or("must be a DNS name or an IP address, without a port")
}

fn failed(error: impl std::error::Error) -> CliError {
    CliError::failed(with_causes(&error))
}

/// The state of `holdfast cluster invite` while it admits one new server.
struct Inviter {
    printer: Printer,
    client: Client,
    config: Config,
    pki: Pki,
    /// Node id assigned to the invited server.
    node: NodeId,
    args: InviteArgs,
}

pub(crate) async fn invite(context: &Context, args: InviteArgs) -> CommandResult {
    let client = host::administrator(context)?.client()?;
    let (config, pki) = (host::config()?, Pki::open(&args.pki)?);
    if pki.cluster() != config.cluster_id {
        let what = format!(
            "--pki: these are the CAs of cluster {}, and this is {}",
            pki.cluster(),
            config.cluster_id
        );
        return Err(CliError::usage(what));
    }
    refuse_sealed(&client).await?;
    let members = client.status(true).await?.members;
    let ids = members.iter().filter_map(|member| member.node.as_ref()).map(|node| node.node_id);
    let node = NodeId::new(args.id.unwrap_or_else(|| ids.max().unwrap_or(0).saturating_add(1)));
    Inviter { printer: context.printer, client, config, pki, node, args }.run().await
}

/// Fails if a quorum read shows that the cluster is sealed.
async fn refuse_sealed(client: &Client) -> Result<(), CliError> {
    let status = client.seal_status(true).await?;
    if !status.cluster_sealed {
        return Ok(());
    }
    Err(CliError::new(
        Exit::Conflict,
        format!(
            "the cluster was sealed by {} ({}): no server can join before it is unsealed (`holdfast operator unseal`)",
            status.sealed_by, status.reason
        ),
    )
    .with_reason(Rejection::Sealed.reason()))
}

impl Inviter {
    /// Prints the invitation, and serves it until the join has ended.
    async fn run(&self) -> CommandResult {
        let socket = TcpListener::bind(self.args.listen).await;
        let socket = socket.map_err(|error| CliError::usage(format!("--listen: {error}")))?;
        let port = socket.local_addr().map_err(failed)?.port();
        let own_host = self.config.client_address.rsplit_once(':').map_or("", |(host, _)| host);
        let ca = self.pki.authority(CaKind::Node)?;
        let ca = ca.certificates().first().map(|der| Bytes::copy_from_slice(der));
        let (node, host) = (self.node, &self.args.host);
        let invitation = Invitation(pb::Invitation {
            address: format!("{own_host}:{port}"),
            token: protocol::random_bytes(),
            ca: ca.unwrap_or_default(),
            host: host.clone(),
        });
        let identity = Identity::load(
            &self.config.tls.current_cert(&self.config.data_dir),
            &self.config.tls.key,
        );
        let tls = anonymous_port_config(&identity.map_err(failed)?).map_err(failed)?;
        self.printer.print_or_fail(
            &TextOutput::new()
                .line(format!("On {host}, which is to be server {node}, run"))
                .line("")
                .line(format!("  holdfast setup server --host {host} --join"))
                .line("")
                .line("and paste this. It is valid for one use within an hour:")
                .line("")
                .line(invitation.text()),
        )?;

        let uri = Actor::Node(node).spiffe_uri(self.config.cluster_id);
        let (listener, candidate) = JoinListener::new(invitation, uri);
        let (_keep, tls) = watch::channel(tls);
        let connections = incoming(socket, tls, IncomingOptions::default());
        let (stop, stopped) = oneshot::channel::<()>();
        let server = Server::builder().add_service(JoinServiceServer::new(listener));
        let serving =
            tokio::spawn(server.serve_with_incoming_shutdown(connections, stopped.map(drop)));
        self.printer.progress("waiting for it; Ctrl-C cancels the invitation");
        let joined = self.join(candidate).await;
        drop(stop);
        // The outcome is decided. A caller that keeps its connection open must not delay the exit.
        drop(tokio::time::timeout(SHUTDOWN_TIMEOUT, serving).await);
        joined
    }

    async fn join(&self, candidate: oneshot::Receiver<Candidate>) -> CommandResult {
        let deadline = tokio::time::Instant::now() + INVITATION_LIFETIME;
        let expired =
            || CliError::failed("no join was confirmed within an hour: the invitation is void");
        let Ok(Ok(candidate)) = tokio::time::timeout_at(deadline, candidate).await else {
            return Err(expired());
        };
        let admitted = async {
            let confirmed = tokio::time::timeout_at(deadline, self.confirm(&candidate)).await;
            confirmed.map_err(|_| expired())??;
            self.admit(&candidate).await
        };
        let (answer, certificate) = match admitted.await {
            Ok(admitted) => admitted,
            Err(error) => {
                // The candidate may be an attacker, so the reason is printed on this side only.
                let refusal =
                    "this host was not admitted; `holdfast cluster invite` shows the reason";
                drop(candidate.reply.send(Err(Status::permission_denied(refusal))));
                return Err(error);
            }
        };
        let (node, host) = (self.node, &self.args.host);
        let then = |mut error: CliError, next: String| {
            error.add_advice(next);
            error
        };
        let added = match candidate.reply.send(Ok(answer)) {
            Ok(()) => self.add_learner().await,
            Err(_) => Err(CliError::failed(format!("{host} has closed the connection"))),
        };
        added
            .map_err(|error| then(error, format!("its certificate {certificate} stays denied")))?;
        let promote = format!("`holdfast cluster promote {node}`");
        self.client.allow(&DenialSubject::Certificate(certificate)).await.map_err(|error| {
            let allow = format!("`holdfast cert allow {certificate}`");
            then(
                error.into(),
                format!("server {node} is a learner: continue with {allow} and {promote}"),
            )
        })?;
        self.client.promote(node).await.map_err(|error| {
            then(error.into(), format!("server {node} is a learner: continue with {promote}"))
        })?;
        self.printer.print(&holdfast_client::views::ChangedView {
            what: format!("server {node} ({host}) is a member and has a vote"),
            changed: true,
        })?;
        Ok(Exit::Ok)
    }

    /// Shows the confirmation code, and fails unless the administrator answers "yes".
    async fn confirm(&self, candidate: &Candidate) -> Result<(), CliError> {
        let from = candidate.address.map(|address| format!(" at {address}")).unwrap_or_default();
        self.printer.progress(format!("a machine{from} has presented the invitation"));
        self.printer.progress(format!("confirmation code: {}", candidate.code));
        if self.args.skip_confirmation {
            return Ok(());
        }
        self.printer.progress(format!(
            "Does {} show the same code? Type yes to make that machine a server, with access to all keys:",
            self.args.host
        ));
        // The runtime waits for its own blocking tasks when it ends, and this read may never
        // return.
        let (sender, answer) = oneshot::channel();
        std::thread::spawn(move || drop(sender.send(std::io::stdin().lines().next())));
        match answer.await.map_err(failed)?.transpose().map_err(failed)? {
            Some(line) if line.trim().eq_ignore_ascii_case("yes") => Ok(()),
            Some(_) => Err(CliError::failed(
                "the code was not confirmed: nothing was handed over, and the invitation is void",
            )),
            None => Err(CliError::usage(
                "standard input is closed, so the code can't be confirmed: nothing was handed over. For automation, use --skip-confirmation",
            )),
        }
    }

    /// Issues the candidate's certificate and builds the join response, which includes the
    /// encrypted root key if the servers read it from a file. Returns the response and the
    /// certificate's fingerprint only after the admission's audit record is committed.
    async fn admit(
        &self,
        candidate: &Candidate,
    ) -> Result<(pb::JoinResponse, Fingerprint), CliError> {
        let Self { config, node, args: InviteArgs { host, .. }, .. } = self;
        let hosts = config.public_hosts().filter(|public| public != host).map(str::to_owned);
        let hosts = std::iter::once(host.clone()).chain(hosts).collect();
        let (certificate, renewals) =
            self.pki.certify_node(*node, hosts, &candidate.key, SystemClock.now())?;
        let mut answer = pb::JoinResponse {
            node_id: node.get(),
            admitted_by: config.node_id.get(),
            certificate: certificate_pem(&certificate),
            renewals: renewals.as_str().to_owned(),
            cas: self.pki.ca_texts()?,
            configuration: shared_config()?,
            ..Default::default()
        };
        // A root key that a module protects here must not end up on the new host's disk.
        if config.auto_unseal_command.is_empty()
            && let Some(root) = configured_root_key(config).await?
        {
            let handover = RootKeyTransfer {
                cluster: config.cluster_id,
                from: config.node_id,
                to: *node,
                seals: 0,
            };
            let sealed = handover.seal(&root, &candidate.seal_to, &mut system_rng());
            let sealed = sealed.map_err(failed)?;
            answer.encapsulated_key = sealed.encapsulated_key;
            answer.root_key = sealed.ciphertext;
        }
        let fingerprint = Fingerprint::of(&certificate);
        self.client.admit_node(*node, host, fingerprint).await?;
        Ok((answer, fingerprint))
    }

    /// Adds the invited server as a learner as soon as it runs. Fails if the cluster is sealed
    /// first, or the server does not start in time.
    async fn add_learner(&self) -> Result<(), CliError> {
        let (node, host) = (self.node, &self.args.host);
        self.printer.progress(format!("{host} has its certificate; waiting until it runs"));
        let spec = v1::NodeSpec {
            node_id: node.get(),
            client_address: format!("{host}:7401"),
            peer_address: format!("{host}:7402"),
        };
        let (begun, mut reported) = (Instant::now(), String::new());
        loop {
            let attempt = async {
                refuse_sealed(&self.client).await?;
                Ok::<_, CliError>(self.client.add_learner(spec.clone()).await?)
            };
            let why = match attempt.await {
                Ok(_) => return Ok(()),
                Err(error) if error.reason() == Rejection::Sealed.reason() => return Err(error),
                Err(error) => error.to_string(),
            };
            if begun.elapsed() > START_TIMEOUT {
                return Err(CliError::failed(format!("server {node} did not start: {why}")));
            }
            // Early failures are expected while the server starts.
            if begun.elapsed() > FAILURE_REPORT_DELAY && why != reported {
                self.printer.progress(format!("server {node} can't be added yet: {why}"));
                reported = why;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the shared part of this server's configuration, as TOML, for the new server.
fn shared_config() -> Result<String, CliError> {
    let path = host::etc("server.toml");
    let text = text::read(&path, 1024 * 1024).map_err(super::steps::failed(&path))?;
    let mut table: toml::Table =
        text.parse().map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
    table.retain(|key, _| SHARED_CONFIG_KEYS.contains(&key));
    toml::to_string(&table).map_err(|error| CliError::failed(error.to_string()))
}

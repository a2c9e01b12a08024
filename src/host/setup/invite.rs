//! `holdfast cluster invite`: admits new servers, one at a time, while an administrator waits.
//!
//! The order is: the administrator confirms the code; the cluster commits the audit record and
//! denies the new certificate; the new server receives the certificate and the root key; it becomes
//! a member; its certificate is allowed. If this process ends early, the certificate stays denied.

mod joiner;
mod listener;
mod protocol;
mod rebuild;
mod template;
mod transport;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_cli::Context;
use holdfast_cli::pki::Pki;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Printer, TextOutput};
use holdfast_client::{Client, with_causes};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{RootKey, RootKeyId, RootKeyTransfer, certificate_pem, system_rng};
use holdfast_core::domain::{Actor, ClusterId, DenialSubject, Fingerprint, NodeId};
use holdfast_core::net::{host_and_port, parse_host};
use holdfast_proto::setup::v1 as pb;
use holdfast_proto::v1;
use holdfast_replication::raft::restored_node_id;
use holdfast_state::Rejection;
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tonic::Status;

use super::custody::cluster_of;
use super::host;
use crate::custody::{configured_root_key, offline_copy};

pub(super) use joiner::{Admission, request_admission};
use listener::{Candidate, JoinListener};
pub(super) use protocol::Invitation;
pub(super) use template::PortalFiles;
use template::Template;
use transport::Dialer;

/// Time from printing an invitation until its code must be confirmed.
const INVITATION_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum time that the join listener gets at shutdown to deliver a refusal to the candidate.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for an admitted server to start, so that it can be added as a learner.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time before failed attempts to add the new server are reported.
const FAILURE_REPORT_DELAY: Duration = Duration::from_secs(10);
/// The sender in a transfer of the root key to a new server. No server has this id.
const INVITER: NodeId = NodeId::new(0);

/// Arguments of `holdfast cluster invite`.
#[derive(Debug, clap::Args)]
pub(crate) struct InviteArgs {
    /// DNS name or IP address of a new host (repeat for each host)
    ///
    /// This machine, agents, operators and the other servers use it to reach the host.
    #[arg(long = "host", value_name = "HOST", value_parser = parse_host, required = true)]
    hosts: Vec<String>,
    /// Rebuild a lost cluster: the first host restores a backup, and the others join it
    ///
    /// In between, the command waits for `holdfast cluster confirm-restore`, and then unseals the
    /// cluster. The servers get random node ids.
    #[arg(long, conflicts_with = "id")]
    restore: bool,
    /// Do not ask to confirm the code (for automation)
    ///
    /// The first machine that presents the invitation gets the root key, so keep the invitation
    /// secret.
    #[arg(long)]
    skip_confirmation: bool,
    /// PKI directory from `holdfast setup server` or `holdfast cert init-pki`
    ///
    /// Unless you give --cert, the command uses the first administrator's certificate in it.
    #[arg(long, value_name = "DIR", default_value = "/etc/holdfast/pki")]
    pki: PathBuf,
    /// A server's configuration file, or a copy, as the model for the new servers
    ///
    /// Unless you give --addr, the command calls that server. If the portal has its own certificate,
    /// put portal.pem and portal.key beside the copy.
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/server.toml")]
    config: PathBuf,
    /// File with the root key for the new servers, such as the offline copy
    ///
    /// Not needed on a server, or if the servers get the root key from shares or a command.
    #[arg(long, value_name = "FILE")]
    root_key: Option<PathBuf>,
    /// Node id of the first new server (default: the next id)
    ///
    /// Never reuse the id of a removed server.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
}

fn expired() -> CliError {
    CliError::failed("no join was confirmed within an hour: the invitation is void")
}

fn failed(error: impl std::error::Error) -> CliError {
    CliError::failed(with_causes(&error))
}

/// What `holdfast cluster invite` hands to every new server.
struct Handover {
    pki: Pki,
    template: Template,
    root: Option<RootKey>,
}

/// The state of `holdfast cluster invite` while it admits one new server.
struct Inviter<'a> {
    printer: Printer,
    client: &'a Client,
    handover: &'a Handover,
    host: &'a str,
    /// Node id assigned to the invited server.
    node: NodeId,
    /// If the host restores the cluster, the certificate chain of the administrator who orders it.
    restorer: Option<Vec<Bytes>>,
    skip_confirmation: bool,
}

pub(crate) async fn invite(context: &Context, args: InviteArgs) -> CommandResult {
    let handover = Handover::load(&args).await?;
    let mut given = context.connection.clone();
    if args.restore {
        given.addr = args.hosts.first().map(|host| host_and_port(host, host::CLIENT_PORT));
    }
    let address = handover.template.layer.client_address.clone();
    let connection = host::administrator(&given, &args.pki, address);
    let context = &Context { connection, printer: context.printer };
    let mut restorer =
        args.restore.then(|| rebuild::administrator(context, &handover.pki)).transpose()?;
    let client = &context.connection.client()?;
    let mut node = if args.restore {
        restored_node_id()
    } else {
        handover.check_root_key(client).await?;
        let members = client.status(true).await?.members;
        let ids = members.iter().filter_map(|member| member.node.as_ref()).map(|node| node.node_id);
        NodeId::new(args.id.unwrap_or_else(|| ids.max().unwrap_or(0).saturating_add(1)))
    };
    for host in &args.hosts {
        let inviter = Inviter {
            printer: context.printer,
            client,
            handover: &handover,
            host,
            node,
            restorer: restorer.take(),
            skip_confirmation: args.skip_confirmation,
        };
        if inviter.restorer.is_some() {
            inviter.run().await?;
            rebuild::await_confirmation(context, client, node).await?;
        } else {
            refuse_sealed(client).await?;
            inviter.run().await?;
        }
        node = NodeId::new(node.get().saturating_add(1));
    }
    if args.restore { rebuild::report(context, client).await } else { Ok(Exit::Ok) }
}

impl Handover {
    async fn load(args: &InviteArgs) -> Result<Self, CliError> {
        let (pki, mut template) = (Pki::open(&args.pki)?, Template::load(&args.config)?);
        let cluster = cluster_of(&template.layer)?;
        if pki.cluster() != cluster {
            return Err(CliError::usage(format!(
                "--pki: these are the CAs of cluster {}, and --config is of cluster {cluster}",
                pki.cluster()
            )));
        }
        let root = match &args.root_key {
            Some(file) => {
                let root = offline_copy::read(file)?;
                if !offline_copy::is_on_this_host(file)? {
                    let check = offline_copy::check_value(&root, cluster)?;
                    template.shared.insert("root_key_copy_check".to_owned(), check.into());
                }
                Some(root)
            }
            None if template.layer.auto_unseal_key_file.is_some() => {
                Some(local_root_key(cluster).await?)
            }
            None => None,
        };
        Ok(Self { pki, template, root })
    }

    /// Fails if the root key is not the one that the running cluster uses.
    async fn check_root_key(&self, client: &Client) -> Result<(), CliError> {
        let Some(root) = &self.root else { return Ok(()) };
        let given = RootKeyId::of(&root.check_value(self.pki.cluster()).map_err(failed)?);
        let current = client.seal_status(true).await?.root_key_id;
        if given.to_string() == current {
            return Ok(());
        }
        Err(CliError::usage(format!(
            "--root-key: the cluster's root key is {current}, and this one is {given}"
        )))
    }
}

/// Returns the root key of this host's server, for an invitation without `--root-key`.
async fn local_root_key(cluster: ClusterId) -> Result<RootKey, CliError> {
    let own = if host::is_set_up() { Some(host::config()?) } else { None };
    // A root key that a module protects here must not end up on the new host's disk.
    let own = own.filter(|own| own.cluster_id == cluster && own.auto_unseal_command.is_empty());
    let root = match own {
        Some(own) => configured_root_key(&own).await?,
        None => None,
    };
    root.ok_or_else(|| {
        CliError::usage(
            "--root-key: is missing. The servers keep the root key, so give its offline copy",
        )
    })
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
            "the cluster was sealed by {} ({}): no server can join before it is unsealed (`holdfast root-key unseal`)",
            status.sealed_by, status.reason
        ),
    )
    .with_reason(Rejection::Sealed.reason()))
}

impl Inviter<'_> {
    /// Prints the invitation, and serves it until the join has ended.
    async fn run(&self) -> Result<(), CliError> {
        let (node, host, dialer) = (self.node, self.host, Dialer::new()?);
        let invitation = Invitation(pb::Invitation {
            restore: self.restorer.is_some(),
            token: protocol::random_bytes(),
            ca: dialer.ca.clone(),
            host: host.to_owned(),
        });
        let restore = if self.restorer.is_some() { " --restore BACKUP" } else { "" };
        self.printer.print_or_fail(
            &TextOutput::new()
                .line(format!("On {host}, which is to be server {node}, run"))
                .line("")
                .line(format!("  holdfast setup server --host {host} --join{restore}"))
                .line("")
                .line("and paste this. It is valid for one use within an hour:")
                .line("")
                .line(invitation.text()),
        )?;
        self.printer.progress("waiting for it; Ctrl-C cancels the invitation");
        let deadline = tokio::time::Instant::now() + INVITATION_LIFETIME;
        let dialled = timeout_at(deadline, dialer.dial(host, self.printer)).await;
        let (connection, address) = dialled.map_err(|_| expired())?;
        let uri = Actor::Node(node).spiffe_uri(self.handover.pki.cluster());
        let (listener, candidate) = JoinListener::new(invitation, uri);
        let serving = tokio::spawn(transport::serve(connection, listener));
        let joined = self.join(candidate, address, deadline).await;
        // The outcome is decided. A caller that keeps its connection open must not delay the exit.
        drop(tokio::time::timeout(SHUTDOWN_TIMEOUT, serving).await);
        joined
    }

    async fn join(
        &self,
        candidate: oneshot::Receiver<Candidate>,
        address: IpAddr,
        deadline: tokio::time::Instant,
    ) -> Result<(), CliError> {
        let (node, host) = (self.node, self.host);
        let closed = || CliError::failed(format!("{host} has closed the connection"));
        let candidate = timeout_at(deadline, candidate).await.map_err(|_| expired())?;
        let candidate = candidate.map_err(|_| closed())?;
        let admitted = async {
            timeout_at(deadline, self.confirm(&candidate, address))
                .await
                .map_err(|_| expired())??;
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
        let sent = candidate.reply.send(Ok(answer)).map_err(|_| closed());
        if self.restorer.is_some() {
            return sent;
        }
        let then = |mut error: CliError, next: String| {
            error.add_advice(next);
            error
        };
        let added = match sent {
            Ok(()) => self.add_learner().await,
            Err(error) => Err(error),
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
        })
    }

    /// Shows the confirmation code, and fails unless the administrator answers "yes".
    async fn confirm(&self, candidate: &Candidate, address: IpAddr) -> Result<(), CliError> {
        self.printer.progress(format!("a machine at {address} has presented the invitation"));
        self.printer.progress(format!("confirmation code: {}", candidate.code));
        if self.skip_confirmation {
            return Ok(());
        }
        self.printer.progress(format!(
            "Does {} show the same code? Type yes to make that machine a server, with access to all keys:",
            self.host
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
    /// encrypted root key if there is one to hand over. Returns the response and the certificate's
    /// fingerprint only after the admission's audit record is committed. A host that restores the
    /// cluster writes the first record itself.
    async fn admit(
        &self,
        candidate: &Candidate,
    ) -> Result<(pb::JoinResponse, Fingerprint), CliError> {
        let (Handover { pki, template, root }, node, host) = (self.handover, self.node, self.host);
        let hosts = template.public_hosts.iter().filter(|public| *public != host).cloned();
        let hosts = std::iter::once(host.to_owned()).chain(hosts).collect();
        let (certificate, renewals) =
            pki.certify_node(node, hosts, &candidate.key, SystemClock.now())?;
        let mut answer = pb::JoinResponse {
            node_id: node.get(),
            administrator: self.restorer.clone().unwrap_or_default(),
            certificate: certificate_pem(&certificate),
            renewals: renewals.as_str().to_owned(),
            cas: pki.ca_texts()?,
            configuration: toml::to_string(&template.shared).map_err(failed)?,
            ..Default::default()
        };
        if let Some(PortalFiles { certificate, key }) = &template.portal {
            answer.portal_certificate.clone_from(certificate);
            answer.portal_key.clone_from(key);
        }
        if let Some(root) = root {
            let transfer =
                RootKeyTransfer { cluster: pki.cluster(), from: INVITER, to: node, seals: 0 };
            let sealed = transfer.seal(root, &candidate.seal_to, &mut system_rng());
            let sealed = sealed.map_err(failed)?;
            answer.encapsulated_key = sealed.encapsulated_key;
            answer.root_key = sealed.ciphertext;
        }
        let fingerprint = Fingerprint::of(&certificate);
        if self.restorer.is_none() {
            self.client.admit_node(node, host, fingerprint).await?;
        }
        Ok((answer, fingerprint))
    }

    /// Adds the invited server as a learner as soon as it runs. Fails if the cluster is sealed
    /// first, or the server does not start in time.
    async fn add_learner(&self) -> Result<(), CliError> {
        let (node, host) = (self.node, self.host);
        self.printer.progress(format!("{host} has its certificate; waiting until it runs"));
        let spec = v1::NodeSpec {
            node_id: node.get(),
            client_address: host_and_port(host, 7401),
            peer_address: host_and_port(host, 7402),
        };
        let (begun, mut reported) = (Instant::now(), String::new());
        loop {
            let attempt = async {
                refuse_sealed(self.client).await?;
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

//! The new server's side of a join.

use std::time::Duration;

use holdfast_client::console::{CliError, Printer};
use holdfast_core::crypto::{
    Authority, DeviceKey, PrivateKey, RootKey, RootKeyTransfer, SealedRootKey, system_rng,
};
use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_core::tls::{Connector, client_config};
use holdfast_proto::setup::v1 as pb;
use holdfast_proto::setup::v1::join_service_client::JoinServiceClient;
use tonic::Status;
use tonic::transport::Endpoint;
use zeroize::Zeroizing;

use super::protocol::{Invitation, commitment, confirmation_code, random_bytes};
use super::{INVITATION_LIFETIME, failed};

/// Timeout for a joining server's connection to the host that runs `holdfast cluster invite`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The credentials and configuration that a new server receives.
pub(in crate::setup) struct Admission {
    pub(in crate::setup) node: NodeId,
    /// The new server's certificate in PEM.
    pub(in crate::setup) certificate: String,
    /// The node, agent and operator CA certificates in PEM, in the order of
    /// [`holdfast_cli::pki::CaKind::ALL`].
    pub(in crate::setup) cas: Vec<String>,
    /// The configuration that all servers share, TOML.
    pub(in crate::setup) configuration: String,
    /// The cluster's root key; `None` unless the servers read it from a file.
    pub(in crate::setup) root: Option<RootKey>,
}

/// Asks the inviter for admission, shows the confirmation code, and waits until the administrator
/// has decided. Also returns the PEM blocks that follow the private key in the key file.
pub(in crate::setup) async fn request_admission(
    invitation: &Invitation,
    key: &DeviceKey,
    printer: Printer,
) -> Result<(Admission, Zeroizing<String>), CliError> {
    let pb::Invitation { address, token, ca, .. } = invitation.0.clone();
    let ca = Authority::from_der("node", vec![ca.to_vec().into()]).map_err(failed)?;
    let tls = client_config(&ca, None).map_err(failed)?;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
    let endpoint = endpoint.timeout(INVITATION_LIFETIME);
    let channel = endpoint.connect_with_connector(Connector::new(tls, CONNECT_TIMEOUT)).await;
    let mut inviter = JoinServiceClient::new(channel.map_err(failed)?);
    let refused = |status: Status| CliError::failed(format!("{address}: {}", status.message()));

    let (seal_to, nonce) =
        (PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng()), random_bytes());
    let introduction = pb::IntroduceRequest {
        token,
        csr: key.csr(None).map_err(failed)?.into(),
        seal_to: seal_to.public_key().bytes().clone(),
        commitment: commitment(&nonce),
    };
    let answer = inviter.introduce(introduction.clone()).await.map_err(refused)?.into_inner();
    let code = confirmation_code(invitation, &introduction, &answer.nonce, &nonce);
    printer.progress(format!("confirmation code: {code}"));
    let answer = inviter.join(pb::JoinRequest { nonce }).await.map_err(refused)?;
    open(answer.into_inner(), &seal_to)
}

fn open(
    answer: pb::JoinResponse,
    seal_to: &PrivateKey,
) -> Result<(Admission, Zeroizing<String>), CliError> {
    let pb::JoinResponse {
        node_id,
        admitted_by,
        certificate,
        cas,
        configuration,
        root_key,
        encapsulated_key,
        renewals,
    } = answer;
    let common: toml::Table = configuration
        .parse()
        .map_err(|error| CliError::failed(format!("the answer's configuration: {error}")))?;
    let cluster = common.get("cluster_id").and_then(toml::Value::as_str).unwrap_or_default();
    let cluster: ClusterId = cluster.parse()?;
    let node = NodeId::new(node_id);
    let root = if root_key.is_empty() {
        None
    } else {
        let sealed = SealedRootKey { encapsulated_key, ciphertext: root_key };
        let handover =
            RootKeyTransfer { cluster, from: NodeId::new(admitted_by), to: node, seals: 0 };
        Some(handover.open(seal_to, &sealed).map_err(failed)?)
    };
    Ok((Admission { node, certificate, cas, configuration, root }, Zeroizing::new(renewals)))
}

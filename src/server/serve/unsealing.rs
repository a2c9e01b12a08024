//! Tasks that obtain the root key from another server or from a command.

use std::sync::Arc;

use tokio::task::JoinSet;
use tonic::service::Routes;

use crate::background_tasks;
use crate::grpc::{FenceApi, PeerApi, RenewalApi, UnsealApi};
use crate::tls_reload::TlsReloader;
use holdfast_service::PeerUnsealing;

use super::Server;

impl Server {
    /// Spawns the task that runs `auto_unseal_command`, if one is configured.
    pub(super) fn spawn_unseal_command(&self, background: &mut JoinSet<()>) {
        if !self.config.auto_unseal_command.is_empty() {
            let context = Arc::clone(&self.context);
            let sealing = Arc::clone(&self.sealing);
            background.spawn(background_tasks::unseal_by_command(context, sealing));
        }
    }

    /// Returns the services of the peer port, including the one that sends the root key. If peer
    /// unsealing is enabled, also spawns the task that requests the key from other servers.
    pub(super) fn peer_routes(&self, background: &mut JoinSet<()>, tls: &TlsReloader) -> Routes {
        let context = Arc::clone(&self.context);
        let is_enabled = self.config.peer_unseal;
        let service = PeerUnsealing::new(context, Arc::clone(&self.sealing), is_enabled);
        let service = Arc::new(service);
        if is_enabled {
            background.spawn(background_tasks::request_root_key(
                Arc::clone(&self.context),
                service.clone(),
            ));
        }

        let clone_authorities = || Arc::clone(&self.credentials.authorities);
        let peer = PeerApi::new(&self.node, clone_authorities(), Arc::clone(&self.clock));
        let api = UnsealApi::new(Arc::clone(&self.context), clone_authorities(), service);
        let renewal =
            RenewalApi::server(Arc::clone(&self.context), clone_authorities(), tls.renewals());
        let fence =
            FenceApi::server(Arc::clone(&self.context), clone_authorities(), self.fence.clone());

        Routes::new(peer.into_server())
            .add_service(api.into_server())
            .add_service(renewal)
            .add_service(fence)
    }
}

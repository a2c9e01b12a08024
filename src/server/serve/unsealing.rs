//! The root key between servers.

use std::sync::Arc;

use tokio::task::JoinSet;
use tonic::service::Routes;

use crate::chores;
use crate::grpc::{PeerApi, UnsealApi};
use crate::service::PeerUnsealing;

use super::Server;

impl Server {
    /// All that other servers may ask for, the root key too; and, where it is configured, begins to ask them.
    pub(super) fn peer_routes(&self, background: &mut JoinSet<()>) -> Routes {
        let (context, on) = (Arc::clone(&self.context), self.config.peer_unseal);
        let service = PeerUnsealing::new(context, Arc::clone(&self.sealing), on);
        let service = Arc::new(service);
        if on {
            background.spawn(chores::ask_for_root_key(Arc::clone(&self.context), service.clone()));
        }
        let authorities = || Arc::clone(&self.credentials.authorities);
        let peer = PeerApi::new(&self.node, authorities(), Arc::clone(&self.clock));
        let api = UnsealApi::new(Arc::clone(&self.context), authorities(), service);
        Routes::new(peer.into_server()).add_service(api.into_server())
    }
}

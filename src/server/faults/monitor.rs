//! The task that checks the cluster periodically, and mails the start and the end of each fault.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Authorities;
use holdfast_client::with_causes;
use holdfast_core::domain::NodeId;
use holdfast_core::faults::FaultKind;
use holdfast_replication::raft::{ClusterView, RaftError, encode_member};
use holdfast_service::{Context, ServiceError};
use tokio::sync::{Notify, watch};

use super::history::DueMails;
use super::list::FaultList;
use super::local::LocalFaults;
use crate::mailer::{FaultMail, FaultOutbox};
use crate::validity::learn_operators;

/// Time between the start of a server and its first check, in which it finds the leader.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(3);
/// Interval between two checks of the cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The file in the data directory that records which faults were mailed.
const FILE: &str = "mailed-faults.json";

/// Computes the list of faults from the members' checked reports and the local state.
pub(crate) fn assess(
    context: &Context,
    trusted: &Authorities,
    view: &ClusterView,
) -> Result<FaultList, ServiceError> {
    let members: Vec<_> = view.members.iter().map(encode_member).collect();
    let mut list = FaultList::of_members(&members, view.leader.is_some());

    list.add_upgrade(&members, view.state_version.get());
    list.add_backups(context)?;
    list.add_syncs(context)?;
    list.add_administrators(context)?;
    list.add_orphaned_tokens(context)?;
    list.add_due_tokens(context)?;
    list.add_certificates(context, trusted, &view.members)?;

    list.restrict_if_isolated();
    Ok(list)
}

/// The periodic check of one server.
pub(crate) struct Monitor {
    local: Arc<LocalFaults>,
    trusted: Arc<Authorities>,
    /// The starts and the ends that are due; `None` if another server sends the mail.
    due: watch::Sender<Option<DueMails>>,
    /// Starts a check early, so that the other servers learn of a mail before this one can fail.
    mailed: Notify,
}

impl Monitor {
    /// Creates the monitor, and adds the faults of `local` to the node's checked reports.
    pub(crate) fn new(local: LocalFaults, trusted: Arc<Authorities>) -> Self {
        let local = Arc::new(local);

        // A strong reference would form a cycle, and the node would never release its directory.
        let weak = Arc::downgrade(&local);
        let source = move || weak.upgrade().map(|local| local.current()).unwrap_or_default();
        local.context.consensus().set_fault_source(Box::new(source));

        Self { local, trusted, due: watch::Sender::new(None), mailed: Notify::new() }
    }

    /// Runs until the server stops. A hung mail server or disk does not delay the checks.
    pub(crate) async fn run(self) {
        tokio::join!(self.check_periodically(), self.send_mail(), self.keep_announcements());
    }

    async fn check_periodically(&self) {
        tokio::time::sleep(FIRST_CHECK_DELAY).await;
        loop {
            self.report(self.check().await);
            // The timeout is the usual way to continue.
            drop(tokio::time::timeout(CHECK_INTERVAL, self.mailed.notified()).await);
        }
    }

    async fn check(&self) -> Result<(), ServiceError> {
        let LocalFaults { context, running, .. } = &*self.local;

        // The connections run on the node's own thread, from which the calls wake no other one.
        let node = context.consensus().clone();
        let view = context.consensus().runtime().spawn(async move { node.check_cluster().await });
        let view = view.await.map_err(|error| RaftError::Stopped(error.to_string()))?;

        learn_operators(context, &view.members);
        context.forget_former_operators()?;
        self.local.check_forwarding()?;

        let list = assess(context, &self.trusted, &view)?;
        let open = context.consensus().announcements().open();
        let due = running.fault_history.lock().observe(&list, &open);

        // A server that the members reject is no longer part of the cluster.
        let is_rejected = view.leader.is_none() && view.rejection_reason.is_some();
        let is_sender = list.is_sender(context.node().get(), view.leader.map(NodeId::get));
        self.due.send_replace((is_sender && !is_rejected).then_some(due));
        Ok(())
    }

    async fn send_mail(&self) {
        let mut outbox = FaultOutbox::new(self.local.context.consensus().faults());
        let mut checks = self.due.subscribe();
        while checks.changed().await.is_ok() {
            let due = checks.borrow_and_update().clone();
            self.report(self.send_due(&mut outbox, due).await);
        }
    }

    async fn send_due(
        &self,
        outbox: &mut FaultOutbox,
        due: Option<DueMails>,
    ) -> Result<(), ServiceError> {
        let LocalFaults { context, running, .. } = &*self.local;
        let mailer = running.mailer.lock().clone();
        let Some(mailer) = mailer else {
            *outbox = FaultOutbox::new(context.consensus().faults());
            return Ok(());
        };

        outbox.prepare(&mailer, context, due.is_some()).await?;
        let announcements = context.consensus().announcements();
        let mails = due.map(|due| [(due.starts, true), (due.ends, false)]);
        for (mut faults, is_start) in mails.into_iter().flatten() {
            // The check may have ended while the previous mail was being sent.
            let open = announcements.open();
            faults.retain(|key, _| open.contains(key) != is_start);

            let mut by_kind = BTreeMap::<FaultKind, Vec<u64>>::new();
            for ((kind, _), nodes) in &faults {
                by_kind.entry(*kind).or_default().extend(nodes);
            }

            let Some(mail) = FaultMail::compose(context, &by_kind, is_start)? else { continue };
            if outbox.send(&mailer, &mail).await {
                faults.keys().for_each(|key| announcements.record(*key, is_start));
                self.mailed.notify_one();
            }
        }

        outbox.finish(&mailer).await;
        Ok(())
    }

    /// Loads and stores the record of the mails, so that it outlasts a restart of all servers.
    async fn keep_announcements(&self) {
        let node = self.local.context.consensus();
        let read: io::Result<Vec<(String, u64, u64)>> = match node.read_file(FILE).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        let mut stored = read.inspect_err(log_file_error).unwrap_or_default();
        node.announcements().merge(stored.clone());

        let mut checks = self.due.subscribe();
        while checks.changed().await.is_ok() {
            let current = node.announcements().export();
            if current != stored {
                let write = async { node.write_file(FILE, serde_json::to_vec(&current)?).await };
                if write.await.inspect_err(log_file_error).is_ok() {
                    stored = current;
                }
            }
        }
    }

    fn report(&self, result: Result<(), ServiceError>) {
        match result {
            Ok(()) => {}
            Err(ServiceError::Store(fault)) => self.local.context.report_fault(&fault),
            Err(error) => tracing::warn!(
                error = with_causes(&error),
                event = "fault.check_failed",
                "failed to compute or to mail the list of faults; retrying"
            ),
        }
    }
}

fn log_file_error(error: &io::Error) {
    tracing::warn!(
        error = with_causes(error),
        event = "fault.file_failed",
        "failed to read or write mailed-faults.json; a fault may be mailed again after a restart"
    );
}

//! Reads the status at every address of a client, because one server's view is not the cluster's.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use holdfast_core::faults::{FaultKind, Severity, StopEffect};
use holdfast_proto::{Rpc as _, mirror, v1};
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::call::CallTimeouts;
use crate::endpoint::{LocalFailure, SERVERS_PER_CLUSTER, local_failure};
use crate::rpc::{self, OutgoingMessage};
use crate::views::server_addresses;
use crate::{Address, Client, ClientError, ClientOptions, Refusal};

/// Minimum time for a call that follows the first attempts, which may have used up the deadline.
const MIN_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of serving servers that a client must reach, so that one remains after any stop.
const MIN_REACHED_SERVERS: usize = 2;
/// Maximum number of servers that are asked at one address: every voter and its replacement.
const MAX_SERVERS_PER_ADDRESS: usize = 2 * SERVERS_PER_CLUSTER;

/// The result of asking one address for the status.
#[derive(Debug)]
pub(crate) struct AddressReport {
    pub(crate) address: Address,
    /// The responding server's status, or the reason why there is none.
    pub(crate) result: Result<v1::GetStatusResponse, String>,
}

/// The status of a cluster, as read at all addresses that a client has.
#[derive(Debug)]
pub struct StatusSurvey {
    /// The status from the best-informed server, with the fault that only the client can detect.
    pub(crate) status: v1::GetStatusResponse,
    pub(crate) reports: Vec<AddressReport>,
}

impl StatusSurvey {
    /// Asks all addresses of `options` concurrently, and prefers the leader's response.
    ///
    /// # Errors
    /// Fails like [`Client::status`] if no address returns a status.
    pub async fn collect(options: ClientOptions) -> Result<Self, ClientError> {
        let started = Instant::now();
        let remaining = || CallTimeouts {
            deadline: options.deadline.saturating_sub(started.elapsed()).max(MIN_RETRY_TIMEOUT),
            attempt: options.attempt,
        };
        let client = Client::open(options.clone())?;

        let mut reports = ask_each(&options, remaining()).await?;
        let first = match best_status(&reports) {
            Some(status) => status.clone(),
            None => {
                let status = client.status_within(remaining(), true).await?;
                // What has delayed this response may have ended for the other addresses too.
                reports = ask_each(&options, remaining()).await?;
                record(&mut reports, &client, &status);
                status
            }
        };

        let shared = reports.iter().filter(|report| report.may_lead_to_other_servers());
        let shared: Vec<_> = shared.map(|report| report.address.clone()).collect();
        for address in shared {
            ask_other_servers(&options, address, &mut reports, remaining).await?;
        }

        let mut status = best_status(&reports).cloned().unwrap_or(first);
        add_address_fault(&mut status, &reports);
        Ok(Self { status, reports })
    }
}

impl AddressReport {
    /// Returns whether a server has responded at an address other than its own, such as that of a
    /// load balancer.
    fn may_lead_to_other_servers(&self) -> bool {
        let Ok(status) = &self.result else { return false };
        let host = self.address.host();
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let is_this = |advertised: Address| {
            advertised == self.address || is_local && advertised.port() == self.address.port()
        };

        let mut nodes = status.members.iter().filter_map(|member| member.node.as_ref());
        !nodes.any(|node| {
            node.node_id == status.node_id && node.client_address.parse().is_ok_and(is_this)
        })
    }
}

/// Adds a report for each further server behind `address`, until all running voters have one.
async fn ask_other_servers(
    options: &ClientOptions,
    address: Address,
    reports: &mut Vec<AddressReport>,
    remaining: impl Fn() -> CallTimeouts,
) -> Result<(), ClientError> {
    let client =
        Client::open(ClientOptions { endpoints: vec![address.clone()], ..options.clone() })?;
    let mut visited = Vec::new();

    for _ in 0..MAX_SERVERS_PER_ADDRESS {
        let reached = reached_nodes(reports);
        let is_complete = best_status(reports)
            .is_some_and(|best| best.leader_id != 0 && running_voters(best).is_subset(&reached));
        if is_complete
            || !client.pool().visit_other_server(&mut visited, remaining().deadline).await
        {
            break;
        }

        let result = client.status_without_retry(remaining()).await;
        if !result.as_ref().is_ok_and(|status| reached.contains(&status.node_id)) {
            reports.push(AddressReport { address: address.clone(), result });
        }
    }

    Ok(())
}

fn reached_nodes(reports: &[AddressReport]) -> BTreeSet<u64> {
    reports.iter().filter_map(|report| Some(report.result.as_ref().ok()?.node_id)).collect()
}

fn running_voters(status: &v1::GetStatusResponse) -> BTreeSet<u64> {
    let running = status.members.iter().filter(|member| member.voter && member.reachable);
    running.filter_map(|member| Some(member.node.as_ref()?.node_id)).collect()
}

async fn ask_each(
    options: &ClientOptions,
    timeouts: CallTimeouts,
) -> Result<Vec<AddressReport>, ClientError> {
    let mut queries = Vec::new();
    for address in options.endpoints.iter().cloned() {
        let endpoints = vec![address.clone()];
        let client = Client::open(ClientOptions { endpoints, ..options.clone() })?;
        queries.push(async move {
            AddressReport { address, result: client.status_without_retry(timeouts).await }
        });
    }

    Ok(join_all(queries).await)
}

/// Stores `status` as the result of the address at which `client` has just received it.
fn record(reports: &mut [AddressReport], client: &Client, status: &v1::GetStatusResponse) {
    let address = client.current_address();
    for report in reports.iter_mut().filter(|report| Some(&report.address) == address.as_ref()) {
        report.result = Ok(status.clone());
    }
}

/// Returns the status of the best-informed server. Among equals it is the first, which the client's
/// other calls use too.
fn best_status(reports: &[AddressReport]) -> Option<&v1::GetStatusResponse> {
    reports.iter().filter_map(|report| report.result.as_ref().ok()).min_by_key(|status| {
        let has_quorum = status.faults.iter().all(|fault| kind_of(fault) != FaultKind::NoQuorum);
        Reverse([has_quorum, status.leader_id == status.node_id, status.leader_id != 0])
    })
}

fn kind_of(fault: &v1::ClusterFault) -> FaultKind {
    FaultKind::from_name(&fault.kind)
}

/// Adds a fault if a running voter has responded at no address, and an address fails or should lead
/// to several servers. Otherwise a failed address is superfluous, or belongs to a server whose
/// failure the list already shows.
fn add_address_fault(status: &mut v1::GetStatusResponse, reports: &[AddressReport]) {
    let reached = reached_nodes(reports);
    let running = running_voters(status);
    let node_ids: Vec<_> = running.difference(&reached).copied().collect();

    let describe = |report: &AddressReport| match &report.result {
        Err(error) => Some(format!("{}: {error}", report.address)),
        Ok(_) if report.may_lead_to_other_servers() => {
            Some(format!("{}: new connections reach no further server", report.address))
        }
        Ok(_) => None,
    };
    let details: BTreeSet<_> = reports.iter().filter_map(describe).collect();
    if details.is_empty() || node_ids.is_empty() {
        return;
    }

    let is_impaired = |node: &u64| {
        let mut faults = status.faults.iter().filter(|fault| fault.node_ids.contains(node));
        faults.any(|fault| kind_of(fault).definition().stop == StopEffect::Impairs)
    };
    let serving = running.intersection(&reached).filter(|node| !is_impaired(node)).count();
    let forbids_stop = serving < MIN_REACHED_SERVERS;

    let kind = FaultKind::ClientConnection;
    let definition = kind.definition();
    // An address that works may also be another name of one server.
    let has_failure = reports.iter().any(|report| report.result.is_err());
    let severity = if has_failure { definition.severity } else { Severity::Info };
    let fault = v1::ClusterFault {
        kind: kind.to_string(),
        severity: mirror!(severity, Severity => v1::FaultSeverity).into(),
        summary: kind.summary(&node_ids, &server_addresses(&status.members)),
        remedy: definition.remedy.to_owned(),
        command: definition.command.to_owned(),
        node_ids,
        details: details.into_iter().collect(),
        duration_ms: 0,
        forbids_stop,
    };

    let position = status.faults.iter().take_while(|other| kind_of(other) < kind).count();
    status.faults.insert(position, fault);
    status.safe_to_stop &= !forbids_stop;
}

/// Shortens the deadline of a call to the timeout of one attempt.
fn within_one_attempt(timeouts: CallTimeouts) -> CallTimeouts {
    CallTimeouts { deadline: timeouts.deadline.min(timeouts.attempt), ..timeouts }
}

fn describe_failure(status: &Status) -> String {
    match local_failure(status) {
        Some(LocalFailure::Transport { problem, .. } | LocalFailure::Untrusted(problem)) => problem,
        Some(LocalFailure::IdentityRefused(problem)) => {
            format!("this client's certificate is refused: {problem}")
        }
        None => Refusal::from_status(status).to_string(),
    }
}

impl Client {
    /// Like [`Client::status`], but leaves a server that knows no leader, whose view may be
    /// outdated. Returns that server's status if no other is found within the timeout of one
    /// attempt.
    pub async fn status_with_leader(
        &self,
        all_members: bool,
    ) -> Result<v1::GetStatusResponse, ClientError> {
        let status = self.status(all_members).await?;
        let may_be_isolated = status.leader_id == 0 && status.members.len() > 1;
        if may_be_isolated && self.fail_over_to_server_with_leader(self.timeouts()).await {
            return self.status(all_members).await;
        }

        Ok(status)
    }

    /// Makes one attempt, so that a stopped server does not delay the status until the deadline.
    async fn status_without_retry(
        &self,
        timeouts: CallTimeouts,
    ) -> Result<v1::GetStatusResponse, String> {
        let message = OutgoingMessage::new(v1::GetStatusRequest { all_members: true });
        // The retry loop receives a failure as a response, and therefore returns it.
        let attempt = |channel, request| async move {
            Ok(Response::new(rpc::unary(channel, v1::GetStatusRequest::PATH, request).await))
        };
        let outcome = self.pool().call(within_one_attempt(timeouts), &message, true, attempt).await;

        let outcome = outcome.map_err(|timeout| timeout.for_read_only_call().to_string())?;
        let response = outcome.map_err(|status| describe_failure(&status))?;
        let status = crate::decode_response(Ok(response.into_inner()));
        status.and_then(super::reject_preview).map_err(|error| error.to_string())
    }

    /// Fails over until the connected server knows a leader. Returns whether one was found.
    async fn fail_over_to_server_with_leader(&self, timeouts: CallTimeouts) -> bool {
        let message = OutgoingMessage::new(v1::GetStatusRequest { all_members: false });
        let attempt = |channel, request| async move {
            let response = rpc::unary(channel, v1::GetStatusRequest::PATH, request).await?;
            let status: v1::GetStatusResponse = rpc::decode(response.into_inner())?;
            match status.leader_id {
                0 => Err(Status::unavailable("the server knows no leader")),
                _ => Ok(Response::new(())),
            }
        };

        self.pool().call(within_one_attempt(timeouts), &message, true, attempt).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of a healthy cluster that node 3 leads, as `node_id` reports it.
    fn healthy(node_id: u64) -> v1::GetStatusResponse {
        let member = |node_id| {
            let client_address = format!("keys{node_id}:7401");
            let node = Some(v1::NodeSpec { node_id, client_address, ..Default::default() });
            v1::MemberStatus { node, voter: true, reachable: true, ..Default::default() }
        };
        let members = (1..=3).map(member).collect();
        v1::GetStatusResponse {
            node_id,
            leader_id: 3,
            members,
            safe_to_stop: true,
            ..Default::default()
        }
    }

    fn fault(kind: FaultKind, node: u64) -> v1::ClusterFault {
        v1::ClusterFault { kind: kind.to_string(), node_ids: vec![node], ..Default::default() }
    }

    /// Returns the reports of `keys1`, `keys2` and so on, at which these nodes respond; 0 is none.
    fn reports(nodes: &[u64]) -> Vec<AddressReport> {
        let report = |(number, node): (u64, &u64)| AddressReport {
            address: format!("keys{number}:7401").parse().unwrap(),
            result: if *node == 0 { Err("refused".to_owned()) } else { Ok(healthy(*node)) },
        };
        (1..).zip(nodes).map(report).collect()
    }

    #[test]
    fn the_leader_is_preferred_to_a_follower_and_a_follower_to_a_deposed_leader() {
        let mut reports = reports(&[1, 2, 3]);
        let faults = vec![fault(FaultKind::NoQuorum, 1)];
        reports[0].result = Ok(v1::GetStatusResponse { leader_id: 1, faults, ..healthy(1) });

        let best = [3, 2, 1].map(|count| best_status(&reports[..count]).unwrap().node_id);
        assert_eq!(best, [3, 2, 1]);
    }

    #[test]
    fn a_failed_address_forbids_a_stop_unless_two_servers_are_reached() {
        for (nodes, unreached, is_safe) in [
            (&[1, 2, 3, 0][..], None, true),
            (&[1], None, true),
            (&[2], Some(vec![1, 3]), false),
            (&[1, 0, 3], Some(vec![2]), true),
            (&[0, 0, 3], Some(vec![1, 2]), false),
            (&[3, 0, 3], Some(vec![1, 2]), false),
            (&[9, 0, 3], Some(vec![1, 2]), false),
        ] {
            let mut status = healthy(3);

            add_address_fault(&mut status, &reports(nodes));

            assert_eq!(status.faults.pop().map(|fault| fault.node_ids), unreached, "{nodes:?}");
            assert_eq!(status.safe_to_stop, is_safe, "{nodes:?}");
        }
    }

    #[test]
    fn a_sealed_server_does_not_count_as_reached_for_a_stop() {
        let mut status = healthy(3);
        status.faults.push(fault(FaultKind::Sealed, 1));

        add_address_fault(&mut status, &reports(&[1, 0, 3]));
        assert!(!status.safe_to_stop);
    }

    #[test]
    fn a_dead_server_is_not_reported_twice() {
        let mut status = healthy(3);
        status.members[1].reachable = false;

        add_address_fault(&mut status, &reports(&[1, 0, 3]));
        assert_eq!(status.faults, []);
    }

    #[test]
    fn only_a_foreign_address_may_lead_to_other_servers() {
        let reports = reports(&[1, 1, 0]);
        let shared: Vec<_> = reports.iter().map(AddressReport::may_lead_to_other_servers).collect();
        assert_eq!(shared, [false, true, false]);
    }
}

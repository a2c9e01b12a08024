//! `holdfast bench portal`: simulates a mass recovery, in which half of all devices need their key.
//!
//! Help desk users repeatedly search for a key by its first eight digits and disclose it. Each has
//! a connection and a login session, as a browser does. Every page load is measured. Before the
//! measurement starts, all users are logged in and a mass recovery has lifted the quotas.
//! Afterwards, the audit log must contain a record for every key that was shown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use form_urlencoded::Serializer;
use holdfast_auth::fetch::{FetchOptions, Fetcher};
use holdfast_cli::Context;
use holdfast_client::console::CliError;
use holdfast_client::console::CommandResult;
use holdfast_client::{AuditFilter, Client, ClientError};
use holdfast_core::crypto::read_pem_certificates;
use holdfast_core::domain::{ProtectorId, Role};
use holdfast_core::tls::{TlsError, provider_config};
use http::header::{CONTENT_TYPE, COOKIE, HOST, LOCATION, SET_COOKIE};
use http::{HeaderMap, Request, Uri};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::load::{Step, Worker};
use super::report::Report;
use super::setup::{Identities, Target};
use super::usage::{ServerProcess, UsageSample};
use super::work::{pick, prepare_keys};
use super::{BenchArgs, WorkingDirectory, load};
use crate::dev::DevPortal;
use crate::local_cluster::{LocalCluster, LocalOptions};

/// HTTP options of a simulated browser, which keeps its connection open.
const BROWSER_OPTIONS: FetchOptions = FetchOptions {
    connect_timeout: Duration::from_secs(5),
    request_timeout: Duration::from_secs(120),
    keep_alive: true,
};
/// Maximum size in bytes of a portal page that a simulated browser reads.
const MAX_PAGE_BYTES: usize = 16 << 20;
/// Duration of the mass recovery: longer than the preparation and run time of any measurement.
const MASS_RECOVERY_WINDOW: Duration = Duration::from_secs(24 * 3600);

pub(super) async fn run(context: &Context, args: &BenchArgs) -> CommandResult {
    if !args.local {
        let problem = "the portal benchmark needs its built-in identity provider: give --local";
        return Err(CliError::usage(problem));
    }

    let dir = WorkingDirectory::new(args)?;
    let mut options = LocalOptions::of_this_program(&dir.path)?;
    let portal = DevPortal::new(&options.dir)?;
    options.extra.extend(portal.tables());
    let mut cluster = LocalCluster::prepare(options)?;
    portal.ensure_certificate()?;
    let addresses = cluster.open_ports("portal_listen")?;

    context.printer.progress("starting three servers");
    let measurement = measure(context, args, &portal, &addresses, &mut cluster).await;
    let shutdown = cluster.stop().await;

    let report = measurement?;
    context.printer.print(&report)?;
    shutdown?;
    report.check_any_succeeded()
}

async fn measure(
    context: &Context,
    args: &BenchArgs,
    portal: &DevPortal,
    addresses: &[String],
    cluster: &mut LocalCluster,
) -> Result<Report, CliError> {
    let mut pages = JoinSet::new();
    portal.serve(cluster, addresses.to_vec(), &mut pages).await?;
    cluster.start().await?;
    DevPortal::grant_groups(cluster).await?;

    let processes = ServerProcess::all(cluster);
    let target = Target::local(cluster, args);
    let identities = target.identities().await?;
    let auditor = lift_quotas(&identities).await?;
    let keys: Arc<[ProtectorId]> = prepare_keys(context.printer, args, &identities).await?.into();

    let ca_error = |error: TlsError| CliError::failed(format!("the portal's CA: {error}"));
    let roots =
        read_pem_certificates(&portal.ca_file()).map_err(TlsError::from).map_err(ca_error)?;
    let tls = provider_config(&roots).map_err(ca_error)?;
    let new_fetcher = || Fetcher::with_tls(&tls, BROWSER_OPTIONS).map_err(ca_error);
    let provider = new_fetcher()?;

    let mut people = Vec::new();
    let records = Arc::new(Mutex::new(BTreeSet::new()));
    for (number, address) in (0..args.clients).zip(addresses.iter().cycle()) {
        let mut browser = Browser::new(new_fetcher()?, address, &portal.url());
        browser.log_in(&provider, &format!("hugo-{number}")).await?;
        let keys = Arc::clone(&keys);
        let records = Arc::clone(&records);
        people.push(HelpDesk { browser, keys, records, search_result: None });
    }

    let count = people.len();
    context.printer.progress(format!("{count} people are logged in; {} s", args.seconds));

    let leadership_before = identities.leadership().await;
    let before = UsageSample::of(&processes);
    let measurements = load::run(people, 1, Duration::from_secs(args.seconds))
        .await
        .map_err(|error| CliError::failed(format!("creating a histogram: {error}")))?;
    let usage = UsageSample::of(&processes).since(&before);
    let leadership = [leadership_before, identities.leadership().await];
    cluster.check_running()?;

    let disclosures = std::mem::take(&mut *records.lock());
    check_records(&auditor, &disclosures).await?;
    let per_second = disclosures.len() / usize::try_from(args.seconds).unwrap_or(usize::MAX).max(1);
    context.printer.progress(format!(
        "{} keys were shown, {per_second} a second, and each has its audit record",
        disclosures.len()
    ));

    Ok(Report::new(args, &measurements, usage, leadership))
}

/// Lifts the quotas with a mass recovery. Returns a client with the auditor role.
async fn lift_quotas(identities: &Identities<'_>) -> Result<Client, CliError> {
    let mut administrators = identities.operators(1, &[Role::Administrator, Role::Auditor]).await?;
    let client =
        administrators.pop().ok_or_else(|| CliError::failed("there is no administrator"))?;
    client.start_mass_recovery(MASS_RECOVERY_WINDOW, "a measurement").await?;
    Ok(client)
}

/// Checks that the audit log has a successful disclosure at each of these sequence numbers.
async fn check_records(auditor: &Client, sequences: &BTreeSet<u64>) -> Result<(), CliError> {
    let filter = AuditFilter { action: "disclose".to_owned(), ..AuditFilter::default() };
    let mut listing = auditor.audit_records(&filter);
    let mut missing = sequences.clone();
    while let Some(records) = listing.next().await? {
        for record in records.iter().filter(|record| record.outcome == "ok") {
            missing.remove(&record.sequence);
        }
    }

    match missing.first() {
        None => Ok(()),
        Some(first) => Err(CliError::failed(format!(
            "{} keys were shown without an audit record, the first as record {first}",
            missing.len()
        ))),
    }
}

/// A simulated help desk user.
struct HelpDesk {
    browser: Browser,
    keys: Arc<[ProtectorId]>,
    /// Sequence numbers of the audit records named on the disclosure pages.
    records: Arc<Mutex<BTreeSet<u64>>>,
    /// The result of the last search; `None` if the next step is a search.
    search_result: Option<SearchResult>,
}

/// A key that a search has found.
struct SearchResult {
    id: ProtectorId,
    /// The encoded form that requests the key's disclosure.
    form: String,
}

impl Worker for HelpDesk {
    async fn step(&mut self) -> Step {
        let result = match self.search_result.take() {
            Some(SearchResult { id, form }) => self.disclose(id, form).await,
            None => self.find().await,
        };
        match result {
            Ok(()) => Step::Done,
            Err(error) => Step::Failed(error),
        }
    }
}

impl HelpDesk {
    async fn find(&mut self) -> Result<(), ClientError> {
        let id = pick(&self.keys);
        let page = self.browser.get(&format!("/?q={}", id.prefix())).await?;
        let form = Serializer::new(String::new())
            .append_pair("token", page.text_between("name=\"token\" value=\"", "\"")?)
            .append_pair("request_id", page.text_between("name=\"request_id\" value=\"", "\"")?)
            .append_pair("reason", "LOST_PIN")
            .append_pair("user", "CORP\\alice")
            .finish();

        self.search_result = Some(SearchResult { id, form });
        Ok(())
    }

    async fn disclose(&mut self, id: ProtectorId, form: String) -> Result<(), ClientError> {
        let page = self.browser.post(&format!("/keys/{id}/disclose"), form).await?;
        let sequence = page.text_between("Audit record ", ".")?;
        let number = sequence
            .parse()
            .map_err(|_| ClientError::BadResponse(format!("audit record {sequence}")))?;

        self.records.lock().insert(number);
        Ok(())
    }
}

/// A simulated browser with its own connection and cookies.
struct Browser {
    fetcher: Fetcher,
    /// `host:port` of the server to connect to.
    address: String,
    /// `host:port` for the `Host` header.
    host: String,
    cookies: BTreeMap<String, String>,
}

struct Page {
    headers: HeaderMap,
    text: String,
}

impl Page {
    /// Returns the page's text between the first `before` and the following `after`.
    fn text_between(&self, before: &str, after: &str) -> Result<&str, ClientError> {
        self.text
            .split_once(before)
            .and_then(|(_, rest)| rest.split_once(after))
            .map(|(text, _)| text)
            .ok_or_else(|| ClientError::BadResponse(format!("the page has no {before:?}")))
    }

    /// Returns the redirect target from the response's `Location` header.
    fn location(&self) -> Result<Uri, ClientError> {
        self.headers
            .get(LOCATION)
            .and_then(|to| to.to_str().ok()?.parse().ok())
            .ok_or_else(|| ClientError::BadResponse("the page leads nowhere".to_owned()))
    }
}

impl Browser {
    fn new(fetcher: Fetcher, address: &str, url: &str) -> Self {
        let host = url.trim_start_matches("https://").to_owned();
        Self { fetcher, address: address.to_owned(), host, cookies: BTreeMap::new() }
    }

    /// Logs in as the user `who`. Requests to the OIDC provider use `provider_fetcher`.
    async fn log_in(&mut self, provider_fetcher: &Fetcher, who: &str) -> Result<(), ClientError> {
        let provider = self.get("/login").await?.location()?;
        let host = provider.authority().map(ToString::to_string).unwrap_or_default();
        let mut provider_browser = Self::new(provider_fetcher.clone(), &host, &host);
        let callback = provider_browser.get(&format!("{provider}&who={who}")).await?.location()?;
        self.get(&callback.to_string()).await?;
        Ok(())
    }

    async fn get(&mut self, url: &str) -> Result<Page, ClientError> {
        self.send(Request::get(url), String::new()).await
    }

    async fn post(&mut self, path: &str, form: String) -> Result<Page, ClientError> {
        let kind = "application/x-www-form-urlencoded";
        self.send(Request::post(path).header(CONTENT_TYPE, kind), form).await
    }

    async fn send(
        &mut self,
        request: http::request::Builder,
        form: String,
    ) -> Result<Page, ClientError> {
        let bad_response = |problem: String| ClientError::BadResponse(problem);
        let cookies: Vec<_> =
            self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let request = request.header(HOST, &self.host).header(COOKIE, cookies.join("; "));

        // Connect to `localhost`, because the portal's certificate is issued for that name. The
        // port alone selects the server.
        let port = self.address.rsplit_once(':').map_or(&*self.address, |(_, port)| port);
        let path = request
            .uri_ref()
            .and_then(Uri::path_and_query)
            .ok_or_else(|| bad_response("the request has no valid path".to_owned()))?;
        let url = format!("https://localhost:{port}{path}");
        let response = self
            .fetcher
            .send(&url, request, form.into(), MAX_PAGE_BYTES)
            .await
            .map_err(|error| unreachable_error(&self.address, &error))?;

        let (parts, body) = response.into_parts();
        for cookie in parts.headers.get_all(SET_COOKIE) {
            if let Ok(cookie) = cookie.to_str()
                && let Some(pair) = cookie.split(';').next()
                && let Some((name, value)) = pair.split_once('=')
            {
                self.cookies.insert(name.to_owned(), value.to_owned());
            }
        }

        let page = Page { headers: parts.headers, text: String::from_utf8_lossy(&body).into() };
        if parts.status.is_success() || parts.status.is_redirection() {
            return Ok(page);
        }

        let alert = page.text_between("role=\"alert\">", "<").unwrap_or_default();
        Err(bad_response(format!("{}: {alert}", parts.status)))
    }
}

fn unreachable_error(address: &str, error: &dyn std::error::Error) -> ClientError {
    ClientError::Unreachable {
        waited: Duration::ZERO,
        attempts: 1,
        answers: format!("{address}: {error}"),
        outcome_unknown: true,
        retry_after: None,
    }
}

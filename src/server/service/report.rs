//! Reports over all devices, from any node that has the state.

use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Permit;
use holdfast_core::domain::{CompliancePolicy, DAY_MS, DeviceId, Reach, Timestamp};
use holdfast_core::report::{Cell, Lines, Report};
use holdfast_replication::storage::view::View;
use holdfast_state::report::{
    Fleet, KeyFacts, Mark, Namesake, Order, Selection, day_line, device_lines, summary_line,
};
use holdfast_state::{CommandBody, DayTotal, StoreError, query};
use parking_lot::{Mutex, RwLock};

use super::context::{ReadPoint, new_request_id};
use super::{Context, ServiceError};

/// Devices whose lines are made at once.
const PAGE: usize = 1000;
/// How long a report waits for others that bring the table up to date.
const TURN: Duration = Duration::from_secs(1);

/// So many changes at once are those of an import. Its names are put in order when it has ended, or when a report is wanted.
const BURST: usize = 1000;

/// Keeps the table of all devices, and makes reports of it.
pub struct ReportService {
    context: Arc<Context>,
    /// `None` until all devices were read.
    fleet: RwLock<Option<Fleet>>,
    /// Held by whoever brings it up to date: changes have an order.
    turn: Mutex<()>,
    /// The day, counted from the Unix epoch, up to which there is no total to make.
    counted: Mutex<Option<u32>>,
}

/// What a report says of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heading {
    /// Where it was read.
    pub read: ReadPoint,
    /// Version of the policy by which devices are judged.
    pub policy_version: u64,
    /// When it was made.
    pub time: Timestamp,
}

/// A report that has begun.
pub struct Running {
    service: Arc<ReportService>,
    report: Report,
    /// Lines that are no device's.
    summary: Option<Vec<Vec<Cell>>>,
    /// Devices, in their order.
    devices: Vec<DeviceId>,
    /// How many of them are done.
    done: usize,
    reach: Reach,
    /// Where the next page begins in this order, if there is one.
    pub next: Option<(Order, Mark)>,
    /// What it says of itself.
    pub heading: Heading,
}

impl ReportService {
    /// Without a table, which [`ReportService::keep`] makes.
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            fleet: RwLock::default(),
            turn: Mutex::default(),
            counted: Mutex::default(),
        }
    }

    /// Checks that the table of devices has been read since the start.
    ///
    /// # Errors
    /// [`ServiceError::ReportsNotReady`] until then.
    pub fn check_ready(&self) -> Result<(), ServiceError> {
        // A locked table is being updated, and a health check must not wait for that.
        let ready = self.fleet.try_read().is_none_or(|fleet| fleet.is_some());
        if ready { Ok(()) } else { Err(ServiceError::ReportsNotReady) }
    }

    /// Makes the table if there is none, and brings it up to date, so that reports find little to do.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn keep(self: &Arc<Self>) -> Result<(), ServiceError> {
        let (service, now) = (Arc::clone(self), self.context.now());
        self.context
            .scan(move |view| {
                let _turn = service.turn.lock();
                view.follow();
                if service.follow(view, now, BURST)? {
                    return Ok(());
                }
                // What changes from here on is noted.
                let read = Fleet::read(view, now)?;
                *service.fleet.write() = Some(read);
                Ok(())
            })
            .await
    }

    /// Once a day has ended, has its devices counted if this node leads and nobody has done it. A day that ends while no server runs has no
    /// total.
    ///
    /// # Errors
    /// If no majority records it: call again.
    pub async fn count_day(self: &Arc<Self>, now: Timestamp) -> Result<(), ServiceError> {
        let today = u32::try_from(now.as_millis() / DAY_MS).unwrap_or(u32::MAX);
        let day = today.saturating_sub(1);
        let consensus = self.context.consensus();
        if *self.counted.lock().get_or_insert(today) == today {
            return Ok(());
        }
        if !query::totals(consensus.view(), day)?.is_empty() {
            *self.counted.lock() = Some(today);
            return Ok(());
        }
        if !consensus.leads() {
            return Ok(());
        }
        let index = self.context.heads()?.position.map_or(0, |position| position.index);
        let service = Arc::clone(self);
        let counted = self.context.scan(move |_| {
            Ok(service.fleet.read().as_ref().map(|fleet| {
                let counts = fleet.counts(&Reach::ALL).to_vec();
                DayTotal { day, counts, policy_version: fleet.policy_version(), index }
            }))
        });
        let Some(total) = counted.await? else { return Ok(()) };
        let (own, body) = (self.context.own(), CommandBody::NoteTotal(total));
        self.context.propose_as(own, new_request_id(), body).await.map(drop)
    }

    /// Devices that an import knows by their names alone, each with one of the same name that has reported.
    ///
    /// # Errors
    /// [`ServiceError::ReportsNotReady`] while the devices are being read; if no majority answers.
    pub async fn namesakes(
        self: &Arc<Self>,
        permit: &Permit,
        after: Option<DeviceId>,
        limit: usize,
    ) -> Result<Vec<Namesake>, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.context.check_unlimited(permit)?;
        let (service, now) = (Arc::clone(self), self.context.now());
        let found = self.context.scan(move |view| {
            let ready = service.catch_up(view, now)?;
            let fleet = service.fleet.read();
            let Some(fleet) = fleet.as_ref().filter(|_| ready) else { return Ok(None) };
            let mut found = fleet.namesakes(after, limit);
            for both in &mut found {
                both.is_ambiguous |= !query::reports_import(view, both.device, both.imported)?;
            }
            Ok(Some(found))
        });
        found.await?.ok_or(ServiceError::ReportsNotReady)
    }

    /// Brings the table up to date in turn with others. False if there is none, or others take too long.
    fn catch_up(&self, view: &View, now: Timestamp) -> Result<bool, StoreError> {
        match self.turn.try_lock_for(TURN) {
            Some(_turn) => self.follow(view, now, usize::MAX),
            None => Ok(false),
        }
    }

    /// Brings the table up to date; the order of names only after fewer changes than `burst`. False if there is no table.
    fn follow(&self, view: &View, now: Timestamp, burst: usize) -> Result<bool, StoreError> {
        let changes = view.take_changes();
        let mut fleet = self.fleet.write();
        if changes.replaced {
            *fleet = None;
        }
        match &mut *fleet {
            Some(fleet) => {
                fleet.follow(view, &changes.records, now)?;
                if changes.records.len() < burst {
                    fleet.settle();
                }
                let epochs = query::keyring(view)?.map(|keyring| keyring.epochs);
                let epoch = epochs.and_then(|epochs| epochs.last().map(|newest| newest.epoch));
                let unopened = self.context.unopened.lock().clone();
                fleet.know_keys(KeyFacts { epoch, unopened });
                Ok(true)
            }
            None => Ok(false),
        }
    }

    /// Begins a report about the devices that the caller's grants reach. With a policy it counts them as if that were in force.
    ///
    /// # Errors
    /// [`ServiceError::ReportsNotReady`] while the devices are being read; if no quorum answers, unless `stale`.
    pub async fn run(
        self: &Arc<Self>,
        permit: &Permit,
        (report, selection): (Report, Selection),
        policy: Option<CompliancePolicy>,
        stale: bool,
    ) -> Result<Running, ServiceError> {
        let read = self.context.read_permitted(permit, stale).await?;
        let reach = self.context.reach(permit)?;
        if selection.filter.group.as_ref().is_some_and(|group| !reach.includes(group)) {
            return Err(self.context.outside(permit));
        }
        if report == Report::OverTime {
            self.context.check_unlimited(permit)?;
        }
        let (service, time) = (Arc::clone(self), self.context.now());
        let (within, order) = (reach.clone(), selection.order);
        let begun = self.context.scan(move |view| {
            if !service.catch_up(view, time)? {
                return Ok(None);
            }
            let fleet = service.fleet.read();
            let Some(fleet) = &*fleet else { return Ok(None) };
            let mut begun = Begun { policy_version: fleet.policy_version(), ..Begun::default() };
            if report == Report::OverTime {
                begun.summary = Some(query::totals(view, 0)?.iter().map(day_line).collect());
            } else if report.is_of_devices() {
                let limit = selection.limit;
                let and_one = Selection { limit: limit.saturating_add(1), ..selection };
                begun.devices = fleet.select(report, &and_one, &within, time);
                if begun.devices.len() > limit {
                    begun.devices.truncate(limit);
                    begun.next = begun.devices.last().and_then(|last| fleet.mark(*last));
                }
            } else {
                let counts = fleet.counts_of(&selection.filter, policy.as_ref(), &within, time);
                begun.summary = Some(vec![summary_line(counts)]);
            }
            Ok(Some(begun))
        });
        let Begun { summary, devices, next, policy_version } =
            begun.await?.ok_or(ServiceError::ReportsNotReady)?;
        let heading = Heading { read, policy_version, time };
        let (service, next) = (Arc::clone(self), next.map(|mark| (order, mark)));
        Ok(Running { service, report, summary, devices, done: 0, reach, next, heading })
    }
}

#[derive(Default)]
struct Begun {
    summary: Option<Vec<Vec<Cell>>>,
    devices: Vec<DeviceId>,
    next: Option<Mark>,
    policy_version: u64,
}

impl Running {
    /// The report.
    pub const fn report(&self) -> Report {
        self.report
    }

    /// The next lines, possibly none; `None` at the end.
    ///
    /// # Errors
    /// If the local store fails, or the devices are being read anew since a snapshot was installed.
    pub async fn next_lines<L: Lines>(&mut self) -> Result<Option<L>, ServiceError> {
        let mut lines = L::default();
        if let Some(summary) = self.summary.take() {
            summary.into_iter().for_each(|line| lines.line(line));
            return Ok(Some(lines));
        }
        let devices: Vec<_> = self.devices.iter().skip(self.done).take(PAGE).copied().collect();
        self.done += devices.len();
        if devices.is_empty() {
            return Ok(None);
        }
        let (service, report, now) = (Arc::clone(&self.service), self.report, self.heading.time);
        let reach = self.reach.clone();
        let lines = self.service.context.scan(move |view| {
            let fleet = service.fleet.read();
            let Some(fleet) = &*fleet else { return Ok(None) };
            for device in devices {
                device_lines(report, fleet, (device, &reach), view, now, &mut lines)?;
            }
            Ok(Some(lines))
        });
        lines.await?.ok_or(ServiceError::ReportsNotReady).map(Some)
    }
}

//! Reports over devices, and how they follow what changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Operation;
use holdfast_core::domain::*;
use holdfast_core::report::{Cell, Cells, Report};
use holdfast_replication::storage::view::ViewError;
use holdfast_state::report::{ExportTable, Filter, Fleet, Mark, Order, Selection};
use holdfast_state::{
    CommandBody, DecideExemption, ReportCompliance, SetCompliancePolicy, StoreError,
};

use super::harness::*;
use crate::service::{Export, ReportService, ServiceError};

struct Rig {
    bench: Bench,
    reports: Arc<ReportService>,
    requests: u8,
}

fn id(n: u8) -> DeviceId {
    DeviceId::from_bytes([n; 16])
}

fn volume(encryption: EncryptionState, recovery_keys: &[u8]) -> VolumeCompliance {
    VolumeCompliance {
        volume: VOLUME,
        kind: VolumeKind::OperatingSystem,
        mount_point: Text::name("mount_point", "C:").unwrap(),
        encryption,
        protection_on: true,
        cipher: Text::default(),
        strength: Some(CipherStrength::XtsAes128),
        unlocks: [UnlockMethod::Tpm].into(),
        recovery_keys: recovery_keys.iter().map(|n| ProtectorId::from_bytes([*n; 16])).collect(),
        proven: None,
    }
}

impl Rig {
    async fn new() -> Self {
        let bench = Bench::ready().await;
        let reports = Arc::new(ReportService::new(Arc::clone(&bench.context)));
        reports.keep().await.unwrap();
        Self { bench, reports, requests: 120 }
    }

    fn request(&mut self) -> RequestId {
        self.requests += 1;
        request(self.requests)
    }

    async fn says(&mut self, n: u8, host_name: &str, user: &str, volume: VolumeCompliance) {
        let report = ReportCompliance {
            device: id(n),
            host_name: Text::name("host_name", host_name).unwrap(),
            users: vec![User::new("CORP", user).unwrap()],
            volumes: vec![volume],
            ..empty_report()
        };
        let permit = self.bench.permit(&caller(Actor::Agent(id(n))), Operation::ReportCompliance);
        let request = self.request();
        self.bench.context.report(&permit.unwrap(), request, report).await.unwrap();
    }

    async fn change(&mut self, operation: Operation, body: CommandBody) {
        let (permit, request) = (self.bench.permit(&alice(), operation).unwrap(), self.request());
        self.bench.context.change(&permit, request, body).await.unwrap();
    }

    async fn lines(&self, report: Report, selection: Selection) -> Vec<Vec<Cell>> {
        let permit = self.bench.permit(&alice(), Operation::RunReport).unwrap();
        let selection = Selection { limit: selection.limit.max(1), ..selection };
        let mut running =
            self.reports.run(&permit, (report, selection), None, false).await.unwrap();
        let mut all = Vec::new();
        while let Some(lines) = running.next_lines::<Cells>().await.unwrap() {
            all.extend(lines.lines);
        }
        all
    }

    async fn names(&self, report: Report, selection: Selection) -> Vec<String> {
        let first = |line: Vec<Cell>| match &line[0] {
            Cell::Text(name) => name.clone(),
            other => panic!("{other:?}"),
        };
        self.lines(report, selection).await.into_iter().map(first).collect()
    }

    /// Where a page ends whose last device is this one.
    fn mark(&self, n: u8) -> Option<Mark> {
        let store = self.bench.context.consensus().view();
        Fleet::read(store, self.bench.context.now()).unwrap().mark(id(n))
    }

    async fn status_of(&self, name: &str) -> Cell {
        let filter = Filter { computer: name.to_owned(), ..Filter::default() };
        let details = Report::EnterpriseComplianceDetails;
        self.lines(details, all(filter)).await[0][2].clone()
    }
}

fn all(filter: Filter) -> Selection {
    Selection { filter, limit: usize::MAX, ..Selection::default() }
}

/// Three devices: one complies but for its key, one is plain, and one has a key that nobody knows.
async fn fleet() -> Rig {
    let mut rig = Rig::new().await;
    rig.says(2, "pc-b.corp.example", "eve", volume(EncryptionState::NotEncrypted, &[])).await;
    rig.says(1, "PC-A", "bob", volume(EncryptionState::Encrypted, &[])).await;
    rig.says(3, "pc-c", "eve", volume(EncryptionState::Encrypted, &[9])).await;
    rig
}

#[tokio::test]
async fn an_export_is_of_one_moment_and_has_the_audit_chain_for_auditors_only() {
    let mut rig = fleet().await;
    let permit = rig.bench.permit(&alice(), Operation::ExportReports).unwrap();
    let context = Arc::clone(&rig.bench.context);
    let mut export = Export::begin(Arc::clone(&context), &permit, false).await.unwrap();
    rig.says(4, "pc-late", "eve", volume(EncryptionState::NotEncrypted, &[])).await;
    rig.says(2, "renamed", "bob", volume(EncryptionState::Encrypted, &[])).await;
    let mut tables = BTreeMap::<_, Vec<_>>::new();
    while let Some(lines) = export.next_lines().await.unwrap() {
        for (table, cells) in lines {
            assert_eq!(cells.len(), table.columns().len(), "{}", table.name());
            tables.entry(table.name()).or_default().push(cells);
        }
    }
    let names = |table: &str, column: usize| -> Vec<_> {
        tables[table].iter().map(|line| line[column].clone()).collect()
    };
    assert_eq!(names("devices", 1), ["PC-A", "pc-b.corp.example", "pc-c"].map(Cell::from));
    assert_eq!(names("users", 1), ["CORP\\bob", "CORP\\eve", "CORP\\eve"].map(Cell::from));
    assert_eq!(names("devices", 7)[0], rig.status_of("PC-A").await);
    assert_eq!(names("reported_keys", 2).len(), 1);
    assert_eq!(tables["export"].len(), 1);
    let numbers = names("audit", 0);
    let each_once: Vec<Cell> = (1..=numbers.len() as u64).map(Cell::from).collect();
    assert_eq!(numbers, each_once);
    rig.bench.grant(110, "rita", Role::ReportReader).await;
    let rita = caller(Actor::Operator("rita".parse().unwrap()));
    let permit = rig.bench.permit(&rita, Operation::ExportReports).unwrap();
    let mut export = Export::begin(context, &permit, false).await.unwrap();
    while let Some(lines) = export.next_lines().await.unwrap() {
        let of_audit = lines.iter().find(|(table, _)| *table == ExportTable::Audit);
        assert_eq!(of_audit, None, "she may not read the audit trail");
    }
}

#[tokio::test]
async fn a_server_makes_two_exports_at_a_time_and_outlives_one_that_a_snapshot_ends() {
    let mut rig = fleet().await;
    // More than is read at once.
    for n in 4..133 {
        rig.says(n, &format!("pc-{n}"), "eve", volume(EncryptionState::Encrypted, &[])).await;
    }
    let permit = rig.bench.permit(&alice(), Operation::ExportReports).unwrap();
    let context = Arc::clone(&rig.bench.context);
    let view = context.consensus().view();
    view.flush().unwrap();
    let begin = || Export::begin(Arc::clone(&context), &permit, false);
    let (mut cut_off, other) = (begin().await.unwrap(), begin().await.unwrap());
    assert!(matches!(begin().await, Err(ServiceError::TooManyExports)));
    drop(other);
    begin().await.unwrap();
    let records: Vec<_> = view.freeze().unwrap().map(Result::unwrap).collect();
    view.reset_from(records.into_iter().map(Ok::<_, ViewError>)).unwrap();
    let ended = loop {
        match cut_off.next_lines().await {
            Ok(lines) => assert!(lines.is_some(), "it ended as if it were whole"),
            Err(error) => break error,
        }
    };
    assert!(matches!(ended, ServiceError::Store(StoreError::Abandoned(_))), "{ended:?}");
    let fault = tokio::time::timeout(Duration::ZERO, context.faulted()).await;
    assert!(fault.is_err(), "the server would stop: {fault:?}");
}

#[tokio::test]
async fn devices_are_found_filtered_sorted_and_in_pages() {
    let mut rig = fleet().await;
    let details = Report::EnterpriseComplianceDetails;
    assert_eq!(
        rig.names(details, all(Filter::default())).await,
        ["PC-A", "pc-b.corp.example", "pc-c"]
    );
    let overview = Report::EnterpriseCompliance;
    let of_eve = Filter { user: "eve".to_owned(), ..Filter::default() };
    assert_eq!(rig.lines(overview, all(of_eve)).await[0][0], Cell::Number(2));
    for (filter, found) in [
        (
            Filter { user: "CORP\\EVE".to_owned(), ..Filter::default() },
            &["pc-b.corp.example", "pc-c"][..],
        ),
        (Filter { user: "bob".to_owned(), ..Filter::default() }, &["PC-A"]),
        (Filter { computer: "C-b".to_owned(), ..Filter::default() }, &["pc-b.corp.example"]),
        (Filter { code: Some(1), ..Filter::default() }, &["pc-b.corp.example"]),
        (Filter { status: Some(ComplianceStatus::Compliant), ..Filter::default() }, &[]),
        (Filter { silent_days: 1, ..Filter::default() }, &[]),
    ] {
        assert_eq!(rig.names(details, all(filter.clone())).await, found, "{filter:?}");
    }
    let page = |after| Selection { after, limit: 2, ..Selection::default() };
    assert_eq!(rig.names(details, page(None)).await, ["PC-A", "pc-b.corp.example"]);
    assert_eq!(rig.names(details, page(rig.mark(2))).await, ["pc-c"]);
    rig.says(1, "PC-A", "bob", volume(EncryptionState::Encrypted, &[])).await;
    let newest = Selection { order: Order::LastContact, limit: 1, ..Selection::default() };
    assert_eq!(rig.names(details, newest).await, ["PC-A"]);
    let line = &rig.lines(details, all(Filter { code: Some(1), ..Filter::default() })).await[0];
    assert_eq!(line.len(), details.columns().len());
    assert_eq!(line[1], Cell::from("corp.example"));
}

#[tokio::test]
async fn a_new_policy_or_exemption_speaks_for_all_devices_at_once() {
    let mut rig = fleet().await;
    assert_eq!(rig.status_of("pc-b").await, Cell::from("Non-compliant"));
    let user = User::new("CORP", "eve").unwrap();
    let reason = Text::name("reason", "travels").unwrap();
    let decide = DecideExemption { user, approve: true, days: 1, reason };
    rig.change(Operation::DecideExemption, CommandBody::DecideExemption(decide)).await;
    assert_eq!(rig.status_of("pc-b").await, Cell::from("User exempt"));
    let text =
        PolicyText::new("[all]\n[groups.lab]\nencrypt_operating_system = \"forbidden\"".to_owned());
    let set = SetCompliancePolicy { replaces: 0, text: text.unwrap() };
    rig.change(Operation::SetCompliancePolicy, CommandBody::SetCompliancePolicy(set)).await;
    assert_eq!(rig.status_of("pc-b").await, Cell::from("Compliant"));
    let lab = CommandBody::AddToGroup { device: id(1), group: "lab".parse().unwrap() };
    rig.change(Operation::AddDeviceToGroup, lab).await;
    assert_eq!(rig.status_of("PC-A").await, Cell::from("Non-compliant"));
    let summary = rig.lines(Report::EnterpriseCompliance, all(Filter::default())).await;
    let counted = [3, 2, 1].map(Cell::Number);
    assert_eq!(
        [&summary[0][0], &summary[0][5], &summary[0][6]],
        [&counted[0], &counted[1], &counted[2]]
    );
}

#[tokio::test]
async fn a_volume_whose_keys_are_all_unknown_here_is_named() {
    let mut rig = fleet().await;
    let missing = Report::NoKeyHere;
    assert_eq!(rig.names(missing, all(Filter::default())).await, ["PC-A", "pc-c"]);
    rig.bench.escrow(luks2_key().as_bytes()).await;
    let mut of_device = volume(EncryptionState::Encrypted, &[3, 4]);
    of_device.volume = VOLUME;
    let report = ReportCompliance { volumes: vec![of_device], ..empty_report() };
    let permit = rig.bench.permit(&agent(), Operation::ReportCompliance).unwrap();
    let request = rig.request();
    rig.bench.context.report(&permit, request, report).await.unwrap();
    assert_eq!(rig.names(missing, all(Filter::default())).await, ["PC-A", "pc-c"], "one is known");
}

#[tokio::test]
async fn a_wrong_clock_neither_hides_a_key_from_key_health_nor_makes_it_old() {
    let mut rig = Rig::new().await;
    rig.bench.escrow(luks2_key().as_bytes()).await;
    let now = rig.bench.context.now().as_millis();
    let ahead = Some("proven at a time in the future: check the device's clock".to_owned().into());
    for (at, problem) in [(0, None), (now + DAY_MS / 2, None), (now + 2 * DAY_MS, ahead)] {
        let (version, at) = (KeyVersion::new(1), Timestamp::from_millis(at));
        let proven = Some(ProvenKey { protector: PROTECTOR, version, at });
        let drive = VolumeCompliance { proven, ..volume(EncryptionState::Encrypted, &[3]) };
        let report = ReportCompliance { volumes: vec![drive], ..empty_report() };
        let permit = rig.bench.permit(&agent(), Operation::ReportCompliance).unwrap();
        let request = rig.request();
        rig.bench.context.report(&permit, request, report).await.unwrap();
        let lines = rig.lines(Report::KeyHealth, all(Filter::default())).await;
        assert_eq!(lines.first().map(|line| line[5].clone()), problem, "{at:?}");
    }
}

#[tokio::test]
async fn whoever_is_limited_to_groups_sees_no_others() {
    let mut rig = fleet().await;
    let lab = CommandBody::AddToGroup { device: id(3), group: "lab".parse().unwrap() };
    rig.change(Operation::AddDeviceToGroup, lab).await;
    let reach = Reach::of(["lab".parse().unwrap()]).unwrap();
    rig.bench.grant_for(119, "rita", Role::ReportReader, reach).await;
    let rita = caller(Actor::Operator("rita".parse().unwrap()));
    let permit = rig.bench.permit(&rita, Operation::RunReport).unwrap();
    let run = |report, filter| rig.reports.run(&permit, (report, all(filter)), None, false);
    let mut summary = run(Report::EnterpriseCompliance, Filter::default()).await.unwrap();
    assert_eq!(summary.next_lines::<Cells>().await.unwrap().unwrap().lines[0][0], Cell::Number(1));
    let days = run(Report::OverTime, Filter::default()).await.err().unwrap();
    assert!(matches!(days, ServiceError::Denied(_)), "they are about all devices: {days:?}");
    // A device that leaves the group is not shown, even if the report has begun.
    let mut begun = run(Report::ComputerCompliance, Filter::default()).await.unwrap();
    let lab = CommandBody::RemoveFromGroup { device: id(3), group: "lab".parse().unwrap() };
    let admin = rig.bench.permit(&alice(), Operation::RemoveDeviceFromGroup).unwrap();
    rig.bench.context.change(&admin, request(118), lab).await.unwrap();
    rig.reports.keep().await.unwrap();
    assert_eq!(begun.next_lines().await.unwrap(), Some(Cells::default()));
    let other = Filter { group: Some("berlin".parse().unwrap()), ..Filter::default() };
    let refused = run(Report::EnterpriseComplianceDetails, other).await.err().unwrap();
    assert!(matches!(refused, ServiceError::Denied(_)), "{refused:?}");
}

#[tokio::test]
async fn a_day_is_counted_once_when_it_has_ended() {
    let mut rig = Rig::new().await;
    rig.says(1, "PC-1", "ann", volume(EncryptionState::Encrypted, &[])).await;
    rig.says(2, "PC-2", "ben", volume(EncryptionState::NotEncrypted, &[])).await;
    rig.reports.keep().await.unwrap();
    let (noon, day) = (Timestamp::from_millis(43_200_000), 86_400_000);
    let at = |days: u64| Timestamp::from_millis(noon.as_millis() + days * day);
    // The day on which the server starts is not over.
    rig.reports.count_day(at(100)).await.unwrap();
    assert!(rig.lines(Report::OverTime, Selection::default()).await.is_empty());
    for _ in 0..3 {
        rig.reports.count_day(at(101)).await.unwrap();
        let lines = rig.lines(Report::OverTime, Selection::default()).await;
        let [line] = &lines[..] else { panic!("{lines:?}") };
        assert_eq!(line.len(), Report::OverTime.columns().len());
        assert_eq!(line[..2], [Timestamp::from_millis(100 * day).into(), Cell::from(2_u64)]);
    }
    rig.reports.count_day(at(102)).await.unwrap();
    assert_eq!(rig.lines(Report::OverTime, Selection::default()).await.len(), 2);
}

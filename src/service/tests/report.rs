//! Tests of device reports, and of how they track changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Operation;
use holdfast_core::domain::*;
use holdfast_core::report::{Cell, Cells, Report};
use holdfast_replication::storage::state_store::StateStoreError;
use holdfast_report::{DeviceCursor, ExportTable, Filter, Fleet, Order, Selection};
use holdfast_state::{
    CommandBody, DecideExemption, ReportCompliance, SetCompliancePolicy, StoreError,
};

use crate::testing::*;
use crate::{Export, ReportService, ServiceError};

struct ReportFixture {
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
        boot_order: 0,
        encryption,
        protection_on: true,
        cipher: Text::default(),
        strength: Some(CipherStrength::XtsAes128),
        unlocks: [UnlockMethod::Tpm].into(),
        recovery_keys: recovery_keys.iter().map(|n| ProtectorId::from_bytes([*n; 16])).collect(),
        recovery_keys_complete: !recovery_keys.is_empty(),
        stale_tpm_digest: 0,
        findings: Vec::new(),
        volume_key_hash: 0,
        failure: None,
        verified_key: None,
    }
}

impl ReportFixture {
    async fn new() -> Self {
        let bench = Bench::ready().await;
        let reports = Arc::new(ReportService::new(Arc::clone(&bench.context)));
        reports.refresh().await.unwrap();
        Self { bench, reports, requests: 120 }
    }

    fn request(&mut self) -> RequestId {
        self.requests += 1;
        request(self.requests)
    }

    async fn send_report(&mut self, n: u8, host_name: &str, user: &str, volume: VolumeCompliance) {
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
        let permit = self.bench.permit(&alice(), operation).unwrap();
        let request = self.request();
        self.bench.context.change(&permit, request, body).await.unwrap();
    }

    async fn lines(&self, report: Report, selection: Selection) -> Vec<Vec<Cell>> {
        let permit = self.bench.permit(&alice(), Operation::RunReport).unwrap();
        let selection = Selection { limit: selection.limit.max(1), ..selection };
        let mut running = self.reports.run(&permit, report, selection, false).await.unwrap();

        let mut rows = Vec::new();
        while let Some(lines) = running.next_lines::<Cells>().await.unwrap() {
            rows.extend(lines.lines);
        }
        rows
    }

    async fn names(&self, report: Report, selection: Selection) -> Vec<String> {
        let first = |line: Vec<Cell>| match &line[0] {
            Cell::Text(name) => name.clone(),
            other => panic!("{other:?}"),
        };
        self.lines(report, selection).await.into_iter().map(first).collect()
    }

    /// Returns the cursor of a page whose last device is `n`.
    fn mark(&self, n: u8) -> Option<DeviceCursor> {
        let store = self.bench.context.consensus().state_store();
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

/// Creates three devices: one that is compliant except for its key, one that is unencrypted, and
/// one whose key is not escrowed.
async fn fleet() -> ReportFixture {
    let mut fixture = ReportFixture::new().await;
    fixture
        .send_report(2, "pc-b.corp.example", "eve", volume(EncryptionState::NotEncrypted, &[]))
        .await;
    fixture.send_report(1, "PC-A", "bob", volume(EncryptionState::Encrypted, &[])).await;
    fixture.send_report(3, "pc-c", "eve", volume(EncryptionState::Encrypted, &[9])).await;
    fixture
}

#[tokio::test]
async fn export_is_a_consistent_snapshot_with_the_audit_log_for_auditors_only() {
    let mut fixture = fleet().await;
    let permit = fixture.bench.permit(&alice(), Operation::ExportReports).unwrap();
    let context = Arc::clone(&fixture.bench.context);
    let mut export = Export::begin(Arc::clone(&context), &permit, false).await.unwrap();

    fixture.send_report(4, "pc-late", "eve", volume(EncryptionState::NotEncrypted, &[])).await;
    fixture.send_report(2, "renamed", "bob", volume(EncryptionState::Encrypted, &[])).await;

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
    let Cell::Compliance(status) = fixture.status_of("PC-A").await else { panic!("no status") };
    assert_eq!(names("devices", 8)[0], Cell::from(status.as_str()));
    assert_eq!(names("reported_keys", 2).len(), 1);
    assert_eq!(tables["export"].len(), 1);

    let numbers = names("audit", 0);
    let each_once: Vec<Cell> = (1..=numbers.len() as u64).map(Cell::from).collect();
    assert_eq!(numbers, each_once);

    fixture.bench.grant(110, "rita", Role::ReportReader).await;
    let rita = caller(Actor::Operator("rita".parse().unwrap()));
    let permit = fixture.bench.permit(&rita, Operation::ExportReports).unwrap();
    let mut export = Export::begin(context, &permit, false).await.unwrap();

    while let Some(lines) = export.next_lines().await.unwrap() {
        let of_audit = lines.iter().find(|(table, _)| *table == ExportTable::Audit);
        assert_eq!(of_audit, None, "she may not read the audit trail");
    }
}

#[tokio::test]
async fn exports_are_limited_to_two_and_an_aborted_one_is_not_a_fault() {
    let mut fixture = fleet().await;
    // More data than is read in one batch.
    for n in 4..133 {
        fixture
            .send_report(n, &format!("pc-{n}"), "eve", volume(EncryptionState::Encrypted, &[]))
            .await;
    }

    let permit = fixture.bench.permit(&alice(), Operation::ExportReports).unwrap();
    let context = Arc::clone(&fixture.bench.context);
    let view = context.consensus().state_store();
    view.flush().unwrap();

    let begin = || Export::begin(Arc::clone(&context), &permit, false);
    let mut cut_off = begin().await.unwrap();
    let other = begin().await.unwrap();
    assert!(matches!(begin().await, Err(ServiceError::TooManyExports)));

    drop(other);
    begin().await.unwrap();

    let records: Vec<_> = view.freeze().unwrap().map(Result::unwrap).collect();
    view.reset_from(records.into_iter().map(Ok::<_, StateStoreError>)).unwrap();
    let ended = loop {
        match cut_off.next_lines().await {
            Ok(lines) => assert!(lines.is_some(), "it ended as if it were whole"),
            Err(error) => break error,
        }
    };

    assert!(matches!(ended, ServiceError::Store(StoreError::Abandoned(_))), "{ended:?}");
    let fault = tokio::time::timeout(Duration::ZERO, context.wait_for_fault()).await;
    assert!(fault.is_err(), "the server would stop: {fault:?}");
}

#[tokio::test]
async fn devices_are_found_filtered_sorted_and_in_pages() {
    let mut fixture = fleet().await;
    let details = Report::EnterpriseComplianceDetails;
    assert_eq!(
        fixture.names(details, all(Filter::default())).await,
        ["PC-A", "pc-b.corp.example", "pc-c"]
    );

    let overview = Report::EnterpriseCompliance;
    let of_eve = Filter { user: "eve".to_owned(), ..Filter::default() };
    assert_eq!(fixture.lines(overview, all(of_eve)).await[0][0], Cell::Number(2));

    for (filter, expected) in [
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
        assert_eq!(fixture.names(details, all(filter.clone())).await, expected, "{filter:?}");
    }

    let page = |after| Selection { after, limit: 2, ..Selection::default() };
    assert_eq!(fixture.names(details, page(None)).await, ["PC-A", "pc-b.corp.example"]);
    assert_eq!(fixture.names(details, page(fixture.mark(2))).await, ["pc-c"]);

    fixture.send_report(1, "PC-A", "bob", volume(EncryptionState::Encrypted, &[])).await;
    let newest = Selection { order: Order::LastContact, limit: 1, ..Selection::default() };
    assert_eq!(fixture.names(details, newest).await, ["PC-A"]);

    let line = &fixture.lines(details, all(Filter { code: Some(1), ..Filter::default() })).await[0];
    assert_eq!(line.len(), details.columns().len());
    assert_eq!(line[1], Cell::from("corp.example"));
}

#[tokio::test]
async fn new_policy_or_exemption_applies_to_all_devices_immediately() {
    let mut fixture = fleet().await;
    assert_eq!(fixture.status_of("pc-b").await, Cell::Compliance(ComplianceStatus::NonCompliant));

    let user = User::new("CORP", "eve").unwrap();
    let reason = Text::name("reason", "travels").unwrap();
    let decide = DecideExemption {
        subject: holdfast_core::domain::ExemptionSubject::User(user),
        device: None,
        approve: true,
        days: 1,
        reason,
        seen: None,
    };
    fixture.change(Operation::DecideExemption, CommandBody::DecideExemption(decide)).await;
    assert_eq!(fixture.status_of("pc-b").await, Cell::Compliance(ComplianceStatus::Exempt));

    fixture.bench.create_groups(["lab"]).await;
    let text =
        PolicyText::new("[all]\n[groups.lab]\nencrypt_operating_system = \"forbidden\"".to_owned());
    let set = SetCompliancePolicy::new(0, text.unwrap()).unwrap();
    fixture.change(Operation::SetCompliancePolicy, CommandBody::SetCompliancePolicy(set)).await;
    assert_eq!(fixture.status_of("pc-b").await, Cell::Compliance(ComplianceStatus::Compliant));

    let lab = CommandBody::AddToGroup { device: id(1), group: "lab".parse().unwrap() };
    fixture.change(Operation::AddDeviceToGroup, lab).await;
    assert_eq!(fixture.status_of("PC-A").await, Cell::Compliance(ComplianceStatus::NoRecoveryKey));

    let summary = fixture.lines(Report::EnterpriseCompliance, all(Filter::default())).await;
    let counted = [3, 1, 2].map(Cell::Number);
    assert_eq!(
        [&summary[0][0], &summary[0][5], &summary[0][6]],
        [&counted[0], &counted[1], &counted[2]]
    );
}

#[tokio::test]
async fn volume_without_an_escrowed_key_is_reported() {
    let mut fixture = fleet().await;
    let missing = Report::NoKeyHere;
    assert_eq!(fixture.names(missing, all(Filter::default())).await, ["PC-A", "pc-c"]);

    fixture.bench.escrow(luks2_key().as_bytes()).await;
    let mut of_device = volume(EncryptionState::Encrypted, &[3, 4]);
    of_device.volume = VOLUME;
    let report = ReportCompliance { volumes: vec![of_device], ..empty_report() };
    let permit = fixture.bench.permit(&agent(), Operation::ReportCompliance).unwrap();
    let request = fixture.request();
    fixture.bench.context.report(&permit, request, report).await.unwrap();

    assert_eq!(
        fixture.names(missing, all(Filter::default())).await,
        ["PC-A", "pc-c"],
        "one is known"
    );
}

#[tokio::test]
async fn a_wrong_clock_neither_hides_a_key_from_key_health_nor_makes_it_old() {
    let mut fixture = ReportFixture::new().await;
    fixture.bench.escrow(luks2_key().as_bytes()).await;
    let now = fixture.bench.context.now().as_millis();
    let ahead =
        Some("verified at a time in the future: check the device's clock".to_owned().into());

    for (millis, problem) in [(0, None), (now + DAY_MS / 2, None), (now + 2 * DAY_MS, ahead)] {
        let version = KeyVersion::new(1);
        let verified_at = Timestamp::from_millis(millis);
        let verified = Some(VerifiedKey { protector: PROTECTOR, version, at: verified_at });
        let drive =
            VolumeCompliance { verified_key: verified, ..volume(EncryptionState::Encrypted, &[3]) };
        let report = ReportCompliance { volumes: vec![drive], ..empty_report() };
        let permit = fixture.bench.permit(&agent(), Operation::ReportCompliance).unwrap();
        let request = fixture.request();
        fixture.bench.context.report(&permit, request, report).await.unwrap();

        let lines = fixture.lines(Report::KeyHealth, all(Filter::default())).await;
        assert_eq!(lines.first().map(|line| line[5].clone()), problem, "{verified_at:?}");
    }
}

#[tokio::test]
async fn group_scoped_caller_sees_no_other_devices() {
    let mut fixture = fleet().await;
    fixture.bench.create_groups(["lab"]).await;
    let lab = CommandBody::AddToGroup { device: id(3), group: "lab".parse().unwrap() };
    fixture.change(Operation::AddDeviceToGroup, lab).await;
    let reach = DeviceScope::of(["lab".parse().unwrap()]).unwrap();
    fixture.bench.grant_for(119, "rita", Role::ReportReader, reach).await;

    let rita = caller(Actor::Operator("rita".parse().unwrap()));
    let permit = fixture.bench.permit(&rita, Operation::RunReport).unwrap();
    let run = |report, filter| fixture.reports.run(&permit, report, all(filter), false);

    let mut summary = run(Report::EnterpriseCompliance, Filter::default()).await.unwrap();
    assert_eq!(summary.next_lines::<Cells>().await.unwrap().unwrap().lines[0][0], Cell::Number(1));
    let days = run(Report::OverTime, Filter::default()).await.err().unwrap();
    assert!(matches!(days, ServiceError::Denied(_)), "they are about all devices: {days:?}");

    // A device that leaves the group is omitted, even if the report has already started.
    let mut begun = run(Report::ComputerCompliance, Filter::default()).await.unwrap();
    let lab = CommandBody::RemoveFromGroup { device: id(3), group: "lab".parse().unwrap() };
    let admin = fixture.bench.permit(&alice(), Operation::RemoveDeviceFromGroup).unwrap();
    fixture.bench.context.change(&admin, request(118), lab).await.unwrap();
    fixture.reports.refresh().await.unwrap();
    assert_eq!(begun.next_lines().await.unwrap(), Some(Cells::default()));

    let other = Filter { group: Some("berlin".parse().unwrap()), ..Filter::default() };
    let refused = run(Report::EnterpriseComplianceDetails, other).await.err().unwrap();
    assert!(matches!(refused, ServiceError::Denied(_)), "{refused:?}");
}

#[tokio::test]
async fn a_day_is_counted_once_when_it_has_ended() {
    let mut fixture = ReportFixture::new().await;
    fixture.send_report(1, "PC-1", "ann", volume(EncryptionState::Encrypted, &[])).await;
    fixture.send_report(2, "PC-2", "ben", volume(EncryptionState::NotEncrypted, &[])).await;
    fixture.reports.refresh().await.unwrap();

    let noon = Timestamp::from_millis(43_200_000);
    let day = 86_400_000;
    let at = |days: u64| Timestamp::from_millis(noon.as_millis() + days * day);

    // The day on which the server starts has not ended yet.
    fixture.reports.record_daily_total(at(100)).await.unwrap();
    assert!(fixture.lines(Report::OverTime, Selection::default()).await.is_empty());

    for _ in 0..3 {
        fixture.reports.record_daily_total(at(101)).await.unwrap();
        let lines = fixture.lines(Report::OverTime, Selection::default()).await;
        let [line] = &lines[..] else { panic!("{lines:?}") };
        assert_eq!(line.len(), Report::OverTime.columns().len());
        assert_eq!(line[..2], [Timestamp::from_millis(100 * day).into(), Cell::from(2_u64)]);
    }

    fixture.reports.record_daily_total(at(102)).await.unwrap();
    assert_eq!(fixture.lines(Report::OverTime, Selection::default()).await.len(), 2);
}

#[tokio::test]
async fn the_leader_retires_silent_devices_only_if_a_period_is_set() {
    let mut fixture = ReportFixture::new().await;
    fixture.send_report(1, "PC-1", "ann", volume(EncryptionState::Encrypted, &[])).await;
    fixture.reports.refresh().await.unwrap();
    let later = fixture.bench.context.now().plus_days(90);
    let index = |fixture: &ReportFixture| fixture.bench.context.state_meta().unwrap().position;

    let before = index(&fixture);
    fixture.reports.retire_silent_devices(later).await.unwrap();
    assert_eq!(index(&fixture), before);

    let period = SettingEdit::new("device.retire_after_days", "90").unwrap();
    fixture.change(Operation::SetSettings, CommandBody::EditSettings([period].into())).await;
    let before = index(&fixture);
    fixture.reports.retire_silent_devices(fixture.bench.context.now()).await.unwrap();
    assert_eq!(index(&fixture), before, "no device is silent yet");

    fixture.reports.retire_silent_devices(later).await.unwrap();
    assert_eq!(index(&fixture), before, "a clock that is ahead retires no device");

    fixture.bench.clock.forward(std::time::Duration::from_secs(90 * 86_400 + 1));
    fixture.reports.retire_silent_devices(later).await.unwrap();
    assert_ne!(index(&fixture), before);
}

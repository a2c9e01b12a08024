//! `holdfast device user plan` and `apply`: assign the imported keys of a fleet from a CSV file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use holdfast_client::Client;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput};
use holdfast_core::domain::limits::MAX_ASSIGNMENT_ROWS;
use holdfast_core::report::{Csv, LineSink as _};
use holdfast_import::csv_records;
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;

/// Maximum size of a file of computers and users, in bytes.
const MAX_FILE_BYTES: u64 = 256 * 1024 * 1024;

const COMPUTER: &str = "computer";
const USER: &str = "user";
const DEVICE_ID: &str = "device_id";
const KEY_IDS: &str = "key_ids";
const NOTE: &str = "note";

/// A row of the file. The servers validate its values.
#[derive(Debug, PartialEq, Eq)]
struct FileRow {
    number: usize,
    computer: String,
    user: String,
    device_id: String,
    key_ids: Vec<String>,
}

impl FileRow {
    fn wire_user(&self) -> v1::User {
        v1::User { domain: String::new(), name: self.user.clone() }
    }

    /// Returns the request to propose keys for the row's computer.
    fn without_ids(&self) -> v1::ComputerUser {
        let user = Some(self.wire_user());
        v1::ComputerUser { computer: self.computer.clone(), user, key_ids: Vec::new() }
    }

    /// Returns the request to check the row's keys.
    fn with_ids(&self) -> v1::ComputerUser {
        let computer = if self.device_id.is_empty() { &self.computer } else { &self.device_id };
        let user = Some(self.wire_user());
        v1::ComputerUser { computer: computer.clone(), user, key_ids: self.key_ids.clone() }
    }
}

/// Prints each row with the ids of its computer's imported keys. A doubtful row gets a note with
/// the reason instead.
pub(super) async fn plan(context: &Context, client: &Client, file: &Path) -> CommandResult {
    let rows = read_rows(file, &[COMPUTER, USER])?;
    let requests: Vec<_> = rows.iter().map(FileRow::without_ids).collect();
    let mut plans = client.plan_key_assignments(&requests).await?;
    hold_back_shared_devices(&rows, &mut plans);

    let mut csv = Csv::header([COMPUTER, USER, DEVICE_ID, KEY_IDS, NOTE]);
    for (row, plan) in rows.iter().zip(&plans) {
        let key_ids = plan.key_ids.join(" ");
        for cell in [&row.computer, &row.user, &plan.device_id, &key_ids, &plan.note] {
            csv.text(cell);
        }
        csv.end();
    }

    context.printer.print_raw(&csv.into_bytes())?;

    let held_back_count = plans.iter().filter(|plan| plan.key_ids.is_empty()).count();
    context.printer.progress(format!(
        "rows with key ids: {}, held back: {held_back_count}. Nothing is assigned yet: check the \
         output, and pass it to `holdfast device user apply`",
        rows.len() - held_back_count
    ));
    Ok(if held_back_count == 0 { Exit::Ok } else { Exit::Partial })
}

/// Holds back the rows of each device for which the file names several users. The servers cannot
/// detect this case, because they receive the file in parts.
fn hold_back_shared_devices(rows: &[FileRow], plans: &mut [v1::PlannedKeyAssignment]) {
    let mut users = BTreeMap::<String, BTreeSet<String>>::new();
    for (row, plan) in rows.iter().zip(&*plans) {
        users.entry(plan.device_id.clone()).or_default().insert(row.user.to_ascii_lowercase());
    }

    for plan in plans.iter_mut().filter(|plan| !plan.key_ids.is_empty()) {
        if users.get(&plan.device_id).is_some_and(|users| users.len() > 1) {
            let key_ids = std::mem::take(&mut plan.key_ids).join(" ");
            plan.note =
                format!("the file names several users for this device; its keys: {key_ids}");
        }
    }
}

/// Assigns the keys of the rows that have key ids.
pub(super) async fn apply(context: &Context, client: &Client, file: &Path) -> CommandResult {
    let (rows, rows_without_ids): (Vec<_>, Vec<_>) = read_rows(file, &[COMPUTER, USER, KEY_IDS])?
        .into_iter()
        .partition(|row| !row.key_ids.is_empty());
    let requests: Vec<_> = rows.iter().map(FileRow::with_ids).collect();
    let plans = client.plan_key_assignments(&requests).await?;

    let mut view = ApplyView { without_key_ids: rows_without_ids.len(), ..ApplyView::default() };
    let mut assignments = Vec::new();
    for (row, plan) in rows.into_iter().zip(plans) {
        if plan.key_ids.is_empty() {
            let FileRow { number, computer, .. } = row;
            view.skipped.push(SkippedRow { row: number, computer, reason: plan.note });
        } else if plan.already_assigned {
            view.already_assigned += 1;
        } else {
            let v1::PlannedKeyAssignment { device_id, key_ids, .. } = plan;
            assignments.push(v1::KeyAssignment { device_id, user: Some(row.wire_user()), key_ids });
        }
    }

    for batch in assignments.chunks(MAX_ASSIGNMENT_ROWS) {
        match client.assign_keys(batch.to_vec()).await {
            Ok(_) => view.assigned += batch.len(),
            Err(error) if error.is_pending() => {
                view.proposed += batch.len();
                view.pending_changes += 1;
            }
            Err(error) => {
                let mut error = CliError::from(error);
                let sent = view.assigned + view.proposed;
                error.add_advice(format!(
                    "{sent} rows were accepted; repeat the command for the rest"
                ));
                return Err(error);
            }
        }
    }

    context.printer.print(&view)?;
    Ok(view.exit())
}

/// Reads the rows of a file that must have the `required` columns.
fn read_rows(file: &Path, required: &[&str]) -> Result<Vec<FileRow>, CliError> {
    let name = file.display();
    let text = holdfast_core::fs::text::read(file, MAX_FILE_BYTES)
        .map_err(|error| CliError::usage(format!("cannot read {name}: {error}")))?;
    parse(&text, required).map_err(|error| error.about(&name.to_string()))
}

fn parse(text: &str, required: &[&str]) -> Result<Vec<FileRow>, CliError> {
    let mut records =
        csv_records(text).map_err(|error| CliError::usage(error.to_string()))?.into_iter();
    let header = records.next().map(|record| record.cells).unwrap_or_default();

    let column_index =
        |name: &str| header.iter().position(|title| title.eq_ignore_ascii_case(name));
    if let Some(missing) = required.iter().find(|name| column_index(name).is_none()) {
        let advice = match *missing {
            KEY_IDS => "run `holdfast device user plan` first, and apply its output",
            _ => "the first line must name the columns computer and user",
        };
        return Err(CliError::usage(format!("the column {missing} is missing: {advice}")));
    }

    let mut rows = Vec::new();
    for record in records {
        // With an unquoted separator in a cell, the later cells would be read as other columns.
        if record.cells.len() > header.len() {
            return Err(CliError::usage(format!(
                "row {} has more cells than the first line: put cells with a separator in quotes",
                record.row
            )));
        }

        let cell_in_column =
            |name| column_index(name).and_then(|index| record.cells.get(index)).cloned();
        let key_ids = cell_in_column(KEY_IDS).unwrap_or_default();
        rows.push(FileRow {
            number: record.row,
            computer: cell_in_column(COMPUTER).unwrap_or_default(),
            user: cell_in_column(USER).unwrap_or_default(),
            device_id: cell_in_column(DEVICE_ID).unwrap_or_default(),
            key_ids: key_ids.split_whitespace().map(str::to_owned).collect(),
        });
    }

    Ok(rows)
}

/// Output of `holdfast device user apply`. The numbers count rows, except `pending_changes`.
#[derive(Debug, Default, Serialize)]
struct ApplyView {
    assigned: usize,
    proposed: usize,
    pending_changes: usize,
    already_assigned: usize,
    without_key_ids: usize,
    skipped: Vec<SkippedRow>,
}

/// A row whose key ids cannot be assigned.
#[derive(Debug, Serialize)]
struct SkippedRow {
    row: usize,
    computer: String,
    reason: String,
}

impl ApplyView {
    const fn exit(&self) -> Exit {
        if self.pending_changes > 0 {
            Exit::Pending
        } else if self.skipped.is_empty() {
            Exit::Ok
        } else {
            Exit::Partial
        }
    }
}

impl Show for ApplyView {
    fn text_output(&self) -> TextOutput {
        let skipped = self.skipped.iter().map(|SkippedRow { row, computer, reason }| {
            format!("row {row} ({computer}) is skipped: {reason}")
        });

        let counts = [
            ("rows assigned", self.assigned),
            ("rows proposed", self.proposed),
            ("rows assigned before", self.already_assigned),
            ("rows without key ids", self.without_key_ids),
            ("rows skipped", self.skipped.len()),
        ];
        let counts = counts.map(|(label, count)| (label, count.to_string()));
        let output = TextOutput::new().lines(skipped).key_values(counts);
        if self.pending_changes == 0 {
            return output;
        }

        output.line(format!(
            "changes that a second administrator has to approve: {} (`holdfast approval change \
                     list`)",
            self.pending_changes
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_with_several_users_in_the_file_is_held_back() {
        let text = "#TYPE Row\nUser,Computer\nann,pc-1\nbob,PC-1\ncy,pc-2\nCY,pc-2\n";
        let rows = parse(text, &[COMPUTER, USER]).unwrap();
        let mut plans = ["1", "1", "2", "2"].map(|device| v1::PlannedKeyAssignment {
            device_id: device.to_owned(),
            key_ids: vec!["key".to_owned()],
            ..Default::default()
        });

        hold_back_shared_devices(&rows, &mut plans);
        assert_eq!(plans.map(|plan| plan.key_ids.len()), [0, 0, 1, 1]);
    }

    #[test]
    fn missing_column_and_surplus_cell_are_refused() {
        for text in ["", "computer,owner\npc-1,ann\n", "computer,user\npc-1,Lee, Ann\n"] {
            assert!(parse(text, &[COMPUTER, USER]).is_err(), "{text}");
        }
    }
}

//! Applies the recorded entries of each release, and expects the same responses and states.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_proto::store::schema;
use prost::Message as _;

use super::player::{Effect, Player, Recording, Step};
use super::{ADVICE, released};
use crate::{Rejection, StateVersion, StoreError, Table, codec};

/// Maximum number of differences in the message of a failure.
const MAX_SHOWN: usize = 3;

/// The commands that a recording has accepted and varied, and the reasons of its rejections.
#[derive(Default)]
struct Coverage {
    entries: usize,
    commands: BTreeSet<usize>,
    rejections: BTreeSet<&'static str>,
}

#[test]
fn released_entries_have_the_same_effect() {
    for (release, file) in released("recording.zst") {
        let bytes = Bytes::from(zstd::decode_all(file.as_slice()).unwrap());
        let recording = Recording::decode(bytes).unwrap();
        let version = StateVersion::new(recording.state_version);

        let mut coverage = Coverage::default();
        let mut differences = Vec::new();
        for history in &recording.histories {
            let player = Player::open(&history.records, version);
            if let Err(difference) = replay(player, &history.steps, &mut coverage) {
                differences.push(format!("Test {}, {difference}", history.name));
            }
            if differences.len() == MAX_SHOWN {
                break;
            }
        }

        assert!(
            differences.is_empty(),
            "The state machine differs from release {release}.\n\n{}\n\n{ADVICE}",
            differences.join("\n\n")
        );

        // A later state version has commands and rejections that this release could not record.
        if version == StateVersion::NEWEST {
            coverage.check(&release);
        }
    }
}

/// Applies the steps, and describes the first one whose effect differs.
fn replay(
    player: Result<Player, StoreError>,
    steps: &[Step],
    coverage: &mut Coverage,
) -> Result<(), String> {
    let mut player = player.map_err(|error| format!("before its first entry: {error}"))?;
    for step in steps {
        let before = if step.variations.is_empty() { Vec::new() } else { player.records() };
        let effect = player.play(step);
        if effect.as_ref().ok() != step.effect.as_ref() {
            let difference = match (&step.effect, effect) {
                (Some(released), Ok(now)) => describe(released, &now),
                (Some(_), Err(error)) => format!("This program stops at the entry: {error}"),
                (None, _) => "The release stops at the entry, and this program does not.".into(),
            };

            let command = step.command.as_ref().and_then(|bytes| codec::decode_command(bytes).ok());
            let command =
                command.map(|command| format!("{} sends {:?}", command.actor, command.body));
            let command = command.unwrap_or_default();
            return Err(format!("entry {}: {command:.400}\n{difference}", step.index));
        }

        coverage.add(step);
        for variation in &step.variations {
            replay(Player::open(&before, player.version()), &variation.steps, coverage).map_err(
                |difference| format!("entry {} {}, {difference}", step.index, variation.name),
            )?;
        }
    }

    Ok(())
}

fn describe(released: &Effect, now: &Effect) -> String {
    let aspects = |effect: &Effect| {
        let outcome = match codec::decode_applied(&effect.response) {
            Ok(applied) => format!("{:?}", applied.outcome),
            Err(error) => format!("unreadable: {error}"),
        };
        [
            ("Outcome", outcome),
            ("Audit records", effect.audit.join("; ")),
            ("The command is encoded as in the entry", effect.is_encoded_alike.to_string()),
            ("State digest", format!("{:08x}", effect.digest)),
        ]
    };

    let mut lines = Vec::new();
    for ((aspect, old), (_, new)) in aspects(released).into_iter().zip(aspects(now)) {
        if old != new {
            lines.push(format!("{aspect}\n  released: {old:.2000}\n  now:      {new:.2000}"));
        }
    }

    for table in Table::ALL {
        let tag = u32::from(table.tag());
        if released.tables.get(&tag) != now.tables.get(&tag) {
            lines.push(format!("The entry writes other records to the table {table:?}."));
        }
    }

    if lines.is_empty() { "The response is encoded differently.".into() } else { lines.join("\n") }
}

impl Coverage {
    fn add(&mut self, step: &Step) {
        self.entries += 1;
        match step.outcome() {
            Some(Ok(_)) if !step.variations.is_empty() => {
                self.commands.extend(step.command_number())
            }
            Some(Err(rejection)) => self.rejections.extend([rejection.reason()]),
            Some(Ok(_)) | None => {}
        }
    }

    fn check(&self, release: &str) {
        let fields = schema::MESSAGES.iter().flat_map(|message| message.fields);
        let commands: Vec<_> = fields
            .filter(|field| !self.commands.contains(&(field.number as usize)))
            .filter_map(|field| field.name.strip_prefix("CommandBody."))
            .collect();

        let reasons: BTreeSet<_> = Rejection::one_of_each().iter().map(Rejection::reason).collect();
        let rejections: Vec<_> = reasons.difference(&self.rejections).collect();

        let summary = format!(
            "The {} entries of {release} have {} accepted commands and {} of {} rejections. They \
             lack the commands {commands:?} and the rejections {rejections:?}.",
            self.entries,
            self.commands.len(),
            reasons.len() - rejections.len(),
            reasons.len(),
        );
        println!("{summary}");

        assert!(
            commands.is_empty() && rejections.len() * 10 <= reasons.len(),
            "{summary} A new command or rejection needs a new state version, and a test."
        );
    }
}

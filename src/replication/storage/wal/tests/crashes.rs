//! I1, I6: compares the WAL with a model after a crash at every disk operation.

use holdfast_core::testing::sample;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::recover;
use super::*;

/// An entry of a script. Its payload follows from these values.
#[derive(Debug, Clone, Copy, PartialEq)]
struct ScriptEntry {
    term: u64,
    index: u64,
    /// The length of the payload.
    bytes: usize,
}

impl ScriptEntry {
    fn describing(entry: &LogEntry) -> Self {
        Self { term: entry.id.term, index: entry.id.index, bytes: entry.payload.bytes().len() }
    }

    fn position(&self) -> Position {
        at(self.term, self.index)
    }

    fn log_entry(&self) -> LogEntry {
        entry(self.term, self.index, self.bytes)
    }
}

/// The contents that the WAL is expected to have after a crash.
#[derive(Clone, Default)]
struct Model {
    /// The acknowledged entries by index.
    entries: std::collections::BTreeMap<u64, ScriptEntry>,
    vote: Option<Vote>,
    purged: Option<Position>,
    /// The committed positions that were saved. Recovery may find any of them, or none.
    committed: Vec<Position>,
}

#[derive(Clone)]
enum Op {
    Append(Vec<ScriptEntry>),
    Vote(Vote),
    Committed(Position),
    Truncate(Option<Position>),
    Purge(Position),
    Reopen,
}

impl Model {
    fn last(&self) -> Option<Position> {
        let last = self.entries.values().next_back().map(ScriptEntry::position);
        last.or(self.purged)
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(entries) => {
                self.entries.extend(entries.iter().map(|entry| (entry.index, *entry)));
            }
            Op::Vote(vote) => self.vote = Some(*vote),
            Op::Truncate(last) => {
                self.entries.split_off(&last.map_or(0, |last| last.index + 1));
            }
            Op::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = self.purged.max(Some(*upto));
            }
            Op::Committed(position) => self.committed.push(*position),
            Op::Reopen => {}
        }
    }
}

/// Generates 200 operations that are valid on an empty log.
fn script(seed: u64) -> Vec<Op> {
    script_from(Model::default(), seed, 200)
}

/// Generates a sequence of operations that is valid on a log in the state `model`.
fn script_from(mut model: Model, seed: u64, length: usize) -> Vec<Op> {
    let mut rng = StdRng::seed_from_u64(seed);
    let voted = model.vote.map_or(1, |vote| vote.term);
    let mut term = model.last().map_or(voted, |last| last.term.max(voted));

    let mut ops = Vec::new();
    while ops.len() < length {
        let next = model.last().map_or(0, |last| last.index + 1);
        let op = match rng.random_range(0..20) {
            0..=10 => {
                let count = rng.random_range(1..4);
                let entries = (0..count).map(|n| ScriptEntry {
                    term,
                    index: next + n,
                    bytes: rng.random_range(0..1200),
                });
                Op::Append(entries.collect())
            }
            11..=13 => {
                term += 1;
                Op::Vote(Vote {
                    term,
                    voted_for: Some(rng.random_range(1..4)),
                    committed: rng.random(),
                })
            }
            14 => match model.last() {
                Some(last) => Op::Committed(last),
                None => continue,
            },
            15 | 16 => {
                // Truncate anywhere after the purge bound, including at that bound and at the start
                // of the log.
                let targets: Vec<Option<Position>> = std::iter::once(model.purged)
                    .chain(model.entries.values().map(|entry| Some(entry.position())))
                    .collect();
                let near_the_end = targets.len().saturating_sub(rng.random_range(2..7));
                let anywhere = rng.random_range(0..targets.len());
                Op::Truncate(targets[if rng.random() { near_the_end } else { anywhere }])
            }
            17 | 18 => {
                let indexes: Vec<u64> = model.entries.keys().copied().collect();
                match indexes.get(indexes.len() * rng.random_range(1..4) / 4) {
                    Some(_) if rng.random_range(0..6) == 0 => Op::Purge(at(term, next + 3)),
                    Some(index) => Op::Purge(model.entries[index].position()),
                    None => continue,
                }
            }
            _ => Op::Reopen,
        };

        model.apply(&op);
        ops.push(op);
    }

    ops
}

/// Runs the script on an empty log until the power is cut. Returns the model of the acknowledged
/// operations, and the operation that was in flight.
fn run(fs: &SimFs, ops: &[Op]) -> (Model, Option<Op>) {
    run_from(fs, Model::default(), ops)
}

fn run_from(fs: &SimFs, mut model: Model, ops: &[Op]) -> (Model, Option<Op>) {
    let Ok(mut wal) = open(fs) else { return (model, None) };

    for op in ops {
        let (done_ack, done) = ack();
        let submitted = match op {
            Op::Append(entries) => {
                wal.append(entries.iter().map(ScriptEntry::log_entry).collect(), done)
            }
            Op::Vote(vote) => wal.save_vote(*vote, done),
            Op::Committed(position) => wal.save_committed(Some(*position)).map(|()| done(Ok(()))),
            Op::Truncate(last) => wal.truncate_after(*last, done),
            Op::Purge(upto) => wal.purge(*upto, done),
            Op::Reopen => {
                wal.close();
                let Ok(next) = open(fs) else { return (model, None) };
                wal = next;
                done(Ok(()));
                Ok(())
            }
        };

        if submitted.is_err() || !acked(&done_ack) {
            return (model, Some(op.clone()));
        }
        model.apply(op);
    }

    (model, None)
}

/// Checks that the reopened log equals the model, either with or without the operation that was in
/// flight.
fn check(wal: &Wal, model: &Model, in_flight: Option<&Op>) -> Result<(), String> {
    let entries = wal.read(0, u64::MAX, usize::MAX).map_err(|error| error.to_string())?;
    let recovered: Vec<_> = entries.iter().map(ScriptEntry::describing).collect();
    let is_intact =
        entries.iter().all(|entry| *entry == ScriptEntry::describing(entry).log_entry());
    let state = (recovered, wal.vote(), wal.purged());

    let state_of = |model: &Model| {
        let entries: Vec<_> = model.entries.values().copied().collect();
        (entries, model.vote, model.purged)
    };
    let mut after = model.clone();
    in_flight.into_iter().for_each(|op| after.apply(op));

    let committed = wal.committed();
    let known = committed.is_none_or(|at| after.committed.contains(&at));
    if is_intact && known && (state == state_of(model) || state == state_of(&after)) {
        return Ok(());
    }

    Err(format!(
        "found {state:?}, committed {committed:?}\nacknowledged {:?}\nwith what was under way {:?}",
        state_of(model),
        state_of(&after)
    ))
}

/// Counts how often a script appends, votes, saves the committed position, truncates, purges and
/// reopens.
fn kinds(ops: &[Op]) -> [usize; 6] {
    let mut kinds = [0; 6];
    for op in ops {
        kinds[match op {
            Op::Append(_) => 0,
            Op::Vote(_) => 1,
            Op::Committed(_) => 2,
            Op::Truncate(_) => 3,
            Op::Purge(_) => 4,
            Op::Reopen => 5,
        }] += 1;
    }
    kinds
}

#[test]
fn i1_i6_every_crash_point_keeps_exactly_the_acknowledged_operations() {
    for seed in [1, 2] {
        let ops = script(seed);
        assert!(kinds(&ops).iter().all(|count| *count >= 4), "{:?}", kinds(&ops));

        let whole = SimFs::new();
        let (_, left) = run(&whole, &ops);
        assert!(left.is_none(), "the script does not run to its end");
        let newest = segments(&whole).last().cloned().unwrap();
        let switched = newest.to_string_lossy().ends_with("00.log");
        assert!(!switched, "no segment was ever switched: {newest:?}");

        let points = whole.operations();
        assert!(points > 400, "only {points} crash points");
        sample(0..points).for_each(|point| crash_at(&ops, point));
    }
}

/// Runs the script with a power cut at the disk operation `point`, and checks several possible
/// outcomes.
fn crash_at(ops: &[Op], point: u64) {
    let fs = SimFs::new();
    fs.power_cut_at(point);
    let (model, in_flight) = run(&fs, ops);

    let outcomes =
        [Survivors::None, Survivors::All, Survivors::Random(point), Survivors::Random(!point)];
    for survivors in outcomes {
        let after = fs.crash(survivors);
        let wal = open(&after)
            .unwrap_or_else(|error| panic!("crash point {point}, {survivors:?}: {error}"));
        check(&wal, &model, in_flight.as_ref())
            .unwrap_or_else(|mismatch| panic!("crash point {point}, {survivors:?}: {mismatch}"));

        wal.append(vec![entry(900, wal.last().map_or(0, |last| last.index + 1), 50)], ignore())
            .unwrap();
        assert!(open(&after.restart()).is_ok(), "crash point {point}: not open after going on");
    }
}

/// Builds a model from the contents of a reopened log, replacing a model that may or may not
/// include the operation in flight.
fn as_found(wal: &Wal, committed: Vec<Position>) -> Model {
    let entries = wal.read(0, u64::MAX, usize::MAX).unwrap().into_iter();
    let entries = entries.map(|entry| (entry.id.index, ScriptEntry::describing(&entry))).collect();
    Model { entries, vote: wal.vote(), purged: wal.purged(), committed }
}

/// A torn write is never mistaken for corruption, whichever of its sectors survive and whenever the
/// power is cut again, even during recovery. Meanwhile, entries are truncated and replaced at lower
/// indexes, and segments are rotated and deleted.
#[test]
fn i6_repeated_power_cuts_lose_nothing_and_are_not_seen_as_damage() {
    let mut torn_tails = 0;
    let mut cuts_during_open = 0;

    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut fs = SimFs::new();
        let mut model = Model::default();
        for round in 0..15 {
            let ops = script_from(model.clone(), rng.random(), 15);
            if rng.random() {
                fs.power_cut_at(rng.random_range(0..50));
            } else {
                fs.tear_write(rng.random_range(1..15), rng.random_range(1..2500));
            }

            let (mut acknowledged, in_flight) = run_from(&fs, model, &ops);
            fs = fs.crash(Survivors::Random(rng.random()));
            let torn = recover::recover(&fs.clone().into(), Path::new(DIR), &options())
                .is_ok_and(|recovered| recovered.torn.is_some());
            torn_tails += u32::from(torn);

            // Cut the power again while the torn tail is being cleared.
            fs.power_cut_at(rng.random_range(0..8));
            cuts_during_open += u32::from(open(&fs).is_err());
            fs = fs.crash(Survivors::Random(rng.random()));

            let wal = open(&fs.restart())
                .unwrap_or_else(|error| panic!("seed {seed}, round {round}: {error}"));
            check(&wal, &acknowledged, in_flight.as_ref())
                .unwrap_or_else(|mismatch| panic!("seed {seed}, round {round}: {mismatch}"));

            in_flight.iter().for_each(|op| acknowledged.apply(op));
            model = as_found(&wal, acknowledged.committed);
        }
    }

    assert!(
        torn_tails > 40 && cuts_during_open > 100,
        "{torn_tails} torn tails, {cuts_during_open} cuts while it was opened"
    );
}

#[test]
fn crash_test_detects_a_disk_that_ignores_fsync() {
    let ops = script(1);
    let mut caught = 0;

    for point in (0..300).step_by(10) {
        let fs = SimFs::new();
        fs.set_lying_sync(true);
        fs.power_cut_at(point);
        let (model, in_flight) = run(&fs, &ops);

        let verdict = open(&fs.crash(Survivors::None))
            .map_err(|error| error.to_string())
            .and_then(|wal| check(&wal, &model, in_flight.as_ref()));
        caught += u32::from(verdict.is_err());
    }

    assert!(caught > 10, "only {caught} of 30 lost writes were noticed");
}

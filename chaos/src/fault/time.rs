//! Makes the wall clock of one running server, or of all, jump. The monotonic clock is not
//! affected.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rand::rngs::StdRng;

use super::disk::metric;
use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, poll_until,
    restart_stopped, select_targets,
};
use crate::env::command::call;
use crate::env::{Server, World, files};

pub(crate) struct ClockJump {
    pub(crate) selector: TargetSelector,
    /// The offset in libfaketime's format.
    pub(crate) offset: &'static str,
}

/// Writes the offset file, which libfaketime reads on every clock call.
fn write_offset(file: &Path, offset: &str) -> anyhow::Result<()> {
    // Write a temporary file and rename it, because the server may read the file at any time.
    let new = file.with_extension("new");
    files::write(&new, offset.as_bytes())?;
    std::fs::rename(&new, file).context("the file of a clock")
}

/// Returns the minute of the day of an RFC 3339 timestamp.
fn minute_of_day(time: &str) -> Option<i64> {
    let (_, time) = time.trim().split_once('T')?;
    let mut parts = time.split(':');
    let hour: i64 = parts.next()?.parse().ok()?;
    let minute: i64 = parts.next()?.parse().ok()?;
    Some(hour * 60 + minute)
}

/// Returns the offset of a log timestamp from the system time, in minutes, within ±12 hours.
fn offset_minutes(time: &str, now: i64) -> Option<i64> {
    let difference = (minute_of_day(time)? - now).rem_euclid(1440);
    Some(if difference > 720 { difference - 1440 } else { difference })
}

async fn machine_time() -> Option<i64> {
    let time = call("date", &["-u", "+%FT%T"]).await.ok()?;
    minute_of_day(&time)
}

impl ClockJump {
    /// Returns evidence that the server sees a different time: its clock alarm or a log timestamp.
    async fn observe_jump(world: &World, server: &Server, log_offset: u64) -> Option<String> {
        // Transfer leadership to the server, so that it logs a line with a timestamp. The result
        // does not matter, because the server logs a refusal too.
        let id = server.id().to_string();
        drop(world.holdfast(&["cluster", "transfer", &id]).await);

        poll_until(EFFECT_TIMEOUT, || async {
            for direction in ["ahead", "behind"] {
                let alarm = metric(server, &format!("holdfast_clock_{direction}")).await;
                if alarm.is_some_and(|value| value > 0.0) {
                    return Some(format!("the server reports that its clock is {direction}"));
                }
            }

            let now = machine_time().await?;
            let offset = server
                .lines_since(log_offset)
                .iter()
                .filter_map(|line| offset_minutes(&line.time, now))
                .find(|offset| offset.abs() > 50)?;
            Some(format!("its log is {offset} minutes off"))
        })
        .await
    }
}

fn clock_file(server: &Server) -> PathBuf {
    server.log_path().with_file_name("clock")
}

impl Fault for ClockJump {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, self.selector, rng).await?;
            mark_at_risk(&servers);
            let server = *servers.first().context("no target server")?;

            // The server restarts under libfaketime, at first without an offset.
            let file = clock_file(server);
            write_offset(&file, "+0")?;
            server.stop().await?;
            server.set_clock(Some(file.clone()));
            world.start(server).await?;
            world.wait_healthy().await?;

            let log_offset = server.log_length();
            write_offset(&file, self.offset)?;
            Ok(match Self::observe_jump(world, server, log_offset).await {
                Some(seen) => Injection::observed(&servers, target, seen),
                None => Injection::unobserved(&servers, target, "nothing shows another time"),
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            for server in world.servers() {
                if clock_file(server).exists() {
                    write_offset(&clock_file(server), "+0")?;
                    std::fs::remove_file(clock_file(server))?;
                    server.set_clock(None);
                    server.stop().await?;
                }
            }

            restart_stopped(world).await
        })
    }
}

/// Makes the clocks of all servers jump, as a bad time source does, and corrects them while the
/// servers run.
pub(crate) struct AllClocksJump {
    /// The offset in libfaketime's format.
    pub(crate) offset: &'static str,
    /// The metric with which every server must report the jump.
    pub(crate) alarm: &'static str,
}

/// The state of a server's clock alarm.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Alarm {
    Raised,
    Cleared,
}

/// The clock that a server runs with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClockSource {
    System,
    FakeTime,
}

impl AllClocksJump {
    /// Sets all clocks, and returns whether every server's alarm then takes the value `expected`.
    async fn set_all(&self, world: &World, offset: &str, expected: Alarm) -> anyhow::Result<bool> {
        for server in world.servers() {
            write_offset(&clock_file(server), offset)?;
        }

        let is_reported = poll_until(EFFECT_TIMEOUT, || async {
            for server in world.servers() {
                let value = metric(server, self.alarm).await?;
                let alarm = if value > 0.0 { Alarm::Raised } else { Alarm::Cleared };
                if alarm != expected {
                    return None;
                }
            }
            Some(())
        })
        .await
        .is_some();
        Ok(is_reported)
    }
}

/// Restarts the servers one at a time, with or without libfaketime.
async fn restart_each(world: &World, clock: ClockSource) -> anyhow::Result<()> {
    let is_faked = clock == ClockSource::FakeTime;
    for server in world.servers() {
        server.set_at_risk(true);
        server.stop().await?;

        if is_faked {
            write_offset(&clock_file(server), "+0")?;
        } else if clock_file(server).exists() {
            std::fs::remove_file(clock_file(server))?;
        }
        server.set_clock(is_faked.then(|| clock_file(server)));

        world.start(server).await?;
        world.wait_healthy().await?;
        server.set_at_risk(false);
    }
    Ok(())
}

impl Fault for AllClocksJump {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            restart_each(world, ClockSource::FakeTime).await?;
            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::All, rng).await?;
            let is_reported = self.set_all(world, self.offset, Alarm::Raised).await?;
            Ok(if is_reported {
                Injection::observed(&servers, target, format!("{} is 1 on all", self.alarm))
            } else {
                Injection::unobserved(&servers, target, "not every server reports the jump")
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            let has_ended = self.set_all(world, "+0", Alarm::Cleared).await?;
            anyhow::ensure!(has_ended, "{} stays 1 after the correction", self.alarm);

            restart_each(world, ClockSource::System).await?;
            Ok("the alarms ended when the clocks were corrected".to_owned())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_of_a_log_line_is_correct_across_midnight() {
        assert_eq!(offset_minutes("2026-11-24T23:30:00.5Z", 22 * 60 + 30), Some(60));
        assert_eq!(offset_minutes("2026-11-25T00:10:00Z", 23 * 60 + 10), Some(60));
        assert_eq!(offset_minutes("2026-11-24T23:10:00Z", 10), Some(-60));
        assert_eq!(offset_minutes("no time at all", 10), None);
    }
}

//! A PostgreSQL server on a private Unix socket.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use tempfile::TempDir;

/// The transaction for one device report. `pgbench` picks the device at random.
const REPORT: &str = "\\set n random(1, :devices)
BEGIN;
UPDATE devices SET last_contact = now(), os = 'Windows 11', status = 1 WHERE id = lpad(to_hex(:n), 32, '0')::uuid;
INSERT INTO volumes VALUES (lpad(to_hex(:n), 32, '0')::uuid, 1, 1, 2, 'XTS-AES 256', now())
  ON CONFLICT (device, id) DO UPDATE SET encryption = 2, reported_at = now();
INSERT INTO users VALUES (lpad(to_hex(:n), 32, '0')::uuid, 'CORP\\user' || :n) ON CONFLICT DO NOTHING;
COMMIT;
";

const TABLES: &str = "
CREATE EXTENSION pg_trgm;
CREATE TABLE devices (id uuid, host_name text, os text, manufacturer text, model text, status smallint, last_contact timestamptz);
CREATE TABLE volumes (device uuid, id int, kind smallint, encryption smallint, cipher text, reported_at timestamptz);
CREATE TABLE users (device uuid, name text);
INSERT INTO devices SELECT lpad(to_hex(n), 32, '0')::uuid, 'pc-' || lpad(n::text, 7, '0') || '.corp.example', 'Windows 11', 'Example', 'Book ' || n % 40,
  CASE WHEN n % 100 < 13 THEN 2 ELSE 1 END, now() - n * interval '1 second' FROM generate_series(1, :devices) n;
INSERT INTO volumes SELECT lpad(to_hex(n), 32, '0')::uuid, v, v, CASE WHEN n % 100 < 13 THEN 1 ELSE 2 END, 'XTS-AES 256', now()
  FROM generate_series(1, :devices) n, generate_series(1, 1 + n % 2) v;
INSERT INTO users SELECT lpad(to_hex(n), 32, '0')::uuid, 'CORP\\user' || n + u FROM generate_series(1, :devices) n, generate_series(0, CASE WHEN n % 5 = 0 THEN 1 ELSE 0 END) u;
ALTER TABLE devices ADD PRIMARY KEY (id);
ALTER TABLE volumes ADD PRIMARY KEY (device, id);
ALTER TABLE users ADD PRIMARY KEY (device, name);
CREATE INDEX ON devices (status, last_contact DESC, id);
CREATE INDEX ON devices (host_name);
CREATE INDEX ON devices USING gin (host_name gin_trgm_ops);
CREATE INDEX ON users (name);
VACUUM ANALYZE;
";

/// A running server. It is stopped on drop.
pub(crate) struct Postgres {
    programs: PathBuf,
    dir: TempDir,
}

impl Postgres {
    pub(crate) fn start(programs: &Path, base: Option<&Path>) -> Result<Self> {
        let dir = match base {
            Some(base) => tempfile::tempdir_in(base)?,
            None => tempfile::tempdir()?,
        };
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777))?;
        let postgres = Self { programs: programs.to_owned(), dir };
        postgres.run("initdb", &["-A", "trust", "-U", "postgres", "-D", "data"], None)?;
        let options = "-k .. -c listen_addresses= -c shared_buffers=512MB -c work_mem=32MB -c max_wal_size=4GB";
        postgres.run("pg_ctl", &["-D", "data", "-l", "log", "-w", "-o", options, "start"], None)?;
        Ok(postgres)
    }

    /// Runs a PostgreSQL program, as the user `postgres` if necessary, because these programs
    /// refuse to run as root. Output goes to files, because it is not read while the program runs.
    fn run(&self, program: &str, arguments: &[&str], input: Option<&str>) -> Result<String> {
        let path = self.programs.join(program);
        let is_root = std::fs::metadata("/proc/self")
            .is_ok_and(|of| std::os::unix::fs::MetadataExt::uid(&of) == 0);
        let mut command = if is_root {
            let mut command = Command::new("runuser");
            command.args(["-u", "postgres", "--"]).arg(&path);
            command
        } else {
            Command::new(&path)
        };
        command.args(arguments).current_dir(self.dir.path()).stdin(Stdio::null());
        command.env("PGHOST", self.dir.path()).env("PGUSER", "postgres");
        if let Some(input) = input {
            let file = self.dir.path().join("input");
            std::io::Write::write_all(&mut std::fs::File::create(&file)?, input.as_bytes())?;
            command.stdin(std::fs::File::open(&file)?);
        }
        let log = self.dir.path().join("out");
        let errors = std::fs::File::create(self.dir.path().join("errors"))?;
        let status = command.stdout(std::fs::File::create(&log)?).stderr(errors).status()?;
        if !status.success() {
            let errors = std::fs::read(self.dir.path().join("errors"))?;
            bail!("{program}: {status}: {}", String::from_utf8_lossy(&errors));
        }
        Ok(String::from_utf8_lossy(&std::fs::read(&log)?).into_owned())
    }

    pub(crate) fn fill(&self, devices: u32) -> Result<()> {
        let devices = format!("devices={devices}");
        let options = ["-v", "ON_ERROR_STOP=1", "-v", &devices];
        self.run("psql", &options, Some(TABLES)).map(drop)
    }

    /// Returns the duration of a query as timed by psql, including the round trip over the socket.
    pub(crate) fn time(&self, sql: &str) -> Result<Duration> {
        let begun = Instant::now();
        if sql.starts_with("COPY") {
            self.run("psql", &["-c", sql], None)?;
            return Ok(begun.elapsed());
        }
        let script = format!("\\timing on\n\\o /dev/null\n{sql};\n");
        let output = self.run("psql", &[], Some(&script))?;
        let time = output.lines().find_map(|line| line.strip_prefix("Time: "));
        let ms = time.and_then(|time| time.split(' ').next()).context("psql printed no time")?;
        Ok(Duration::from_secs_f64(ms.parse::<f64>()? / 1000.0))
    }

    /// Returns the device reports per second over 16 connections. Each is durable before it is
    /// acknowledged.
    pub(crate) fn report_throughput(&self, seconds: u64) -> Result<f64> {
        let script = self.dir.path().join("report.sql");
        std::io::Write::write_all(&mut std::fs::File::create(&script)?, REPORT.as_bytes())?;
        let seconds = seconds.to_string();
        let count = self.run("psql", &["-Atc", "SELECT count(*) FROM devices"], None)?;
        let devices = format!("devices={}", count.trim());
        let options = [
            "-n",
            "-c",
            "16",
            "-j",
            "2",
            "-T",
            &seconds,
            "-D",
            &devices,
            "-f",
            "report.sql",
            "postgres",
        ];
        let output = self.run("pgbench", &options, None)?;
        let rate = output.lines().find_map(|line| line.strip_prefix("tps = "));
        let rate =
            rate.and_then(|rate| rate.split(' ').next()).context("pgbench printed no rate")?;
        Ok(rate.parse()?)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        drop(self.run("pg_ctl", &["-D", "data", "-m", "immediate", "stop"], None));
    }
}

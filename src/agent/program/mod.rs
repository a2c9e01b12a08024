//! `holdfast-agent`: the service, and the commands by which people see and steer it.
//!
//! Each command has the agent that runs do its work, by its socket; when none runs, it does the work itself. No secret comes from an
//! argument.

mod config;
mod enrol;
mod orders;
mod secret;
#[cfg(windows)]
mod service;

use std::ffi::OsString;
use std::process::ExitCode;

use holdfast_client::console::{CliError, Done, Format, Printer, finish, parsed};
use holdfast_core::hardening;

use super::config::{Config, Sources};
use super::{daemon, platform};

/// Protects the volumes of this machine, and keeps their recovery keys with Holdfast
#[derive(Debug, clap::Parser)]
#[command(
    name = "holdfast-agent",
    version,
    propagate_version = true,
    arg_required_else_help = true
)]
struct Cli {
    /// How results are printed
    #[arg(
        id = "output-format",
        short = 'o',
        long = "output",
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    output: Format,
    #[command(flatten)]
    sources: Sources,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Run the agent, as the service does
    Run,
    /// Get this device its certificate with a one-time token
    #[command(alias = "enroll")]
    Enrol(enrol::EnrolArgs),
    /// Show what is protected, what is waiting, why, and since when
    Status(orders::StatusArgs),
    /// Protect a volume: escrow a key of it, and encrypt it in place if it is plain
    Protect(orders::ProtectArgs),
    /// Replace the recovery key of a volume, or of all, by a new one
    Rotate(orders::VolumeArgs),
    /// Prove now that the escrowed keys open their volumes
    Prove,
    /// Report to the servers now
    Report,
    /// Ask that a user of this machine need not have its disks encrypted. That counts at once, for 7 days at most, until an administrator decides
    RequestExemption(orders::ExemptionArgs),
    /// Show what is waiting to be sent to the servers
    Spool,
    /// Check or show the configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Install or remove the service
    #[cfg(windows)]
    #[command(subcommand)]
    Service(service::ServiceCommand),
}

/// What a command needs besides its own arguments.
struct Context {
    config: Config,
    printer: Printer,
}

/// Runs the command that the process was started with.
pub fn run() -> ExitCode {
    run_line(std::env::args_os())
}

/// Its command line, for what describes that.
pub fn command() -> clap::Command {
    <Cli as clap::CommandFactory>::command()
}

/// Runs the command that these arguments name.
pub fn run_with(args: Vec<OsString>) -> ExitCode {
    run_line([OsString::from("holdfast-agent")].into_iter().chain(args))
}

fn run_line(line: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli: Cli = match parsed(line) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let printer = Printer::new(cli.output);
    let is_service = matches!(cli.command, Command::Run);
    let work = move || run_command(cli, printer);
    finish(if is_service { platform::host(work) } else { work() }, printer)
}

fn run_command(cli: Cli, printer: Printer) -> Done {
    hardening::keep_memory_private().map_err(|error| {
        CliError::failed(format!("this process's memory can't be kept private: {error}"))
    })?;
    // It is removed whatever has become of its configuration.
    #[cfg(windows)]
    if matches!(cli.command, Command::Service(service::ServiceCommand::Uninstall)) {
        return service::uninstall(printer);
    }
    let config = cli.sources.load().map_err(|error| CliError::usage(error.to_string()))?;
    let service = matches!(cli.command, Command::Run);
    // A command says itself how it ends; its log is for what it has no words for.
    let level = if service { config.log.level.as_str() } else { "error" };
    platform::start_log(&config, level).map_err(|error| CliError::usage(error.to_string()))?;
    if let Err(error) = hardening::lock_memory_if_unlimited() {
        tracing::warn!(
            %error,
            "this process has no permission to lock its memory, so secrets may be swapped to disk unless its service forbids that (MemorySwapMax=0)"
        );
    }
    // One thread: an agent mostly sleeps, and is to stay small.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| CliError::failed(format!("starting the runtime: {error}")))?;
    let context = Context { config, printer };
    let done = runtime.block_on(dispatch(context, cli.command));
    // A read of a disk that hangs is not waited for.
    runtime.shutdown_background();
    done
}

async fn dispatch(context: Context, command: Command) -> Done {
    match command {
        Command::Run => daemon::run(context.config).await,
        Command::Enrol(args) => enrol::run(&context, args).await,
        Command::Status(args) => orders::status(&context, &args).await,
        Command::Protect(args) => orders::protect(&context, args).await,
        Command::Rotate(args) => orders::rotate(&context, args).await,
        Command::Prove => orders::prove(&context).await,
        Command::Report => orders::report(&context).await,
        Command::RequestExemption(args) => orders::request_exemption(&context, args).await,
        Command::Spool => orders::spool(&context).await,
        Command::Config(command) => config::run(&context, &command),
        // Whether it is to be removed was asked before there was a configuration.
        #[cfg(windows)]
        Command::Service(_) => service::install(&context),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;

    #[test]
    fn the_command_line_has_no_conflicting_arguments() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_of_the_configuration_are_taken_before_and_after_the_command() {
        for line in [
            "holdfast-agent run --config a.toml --report-jitter-s 0",
            "holdfast-agent --servers a:1,b:1 status -o json --check",
            "holdfast-agent protect /dev/sdb1 --key-file -",
            "holdfast-agent rotate",
            "holdfast-agent enroll --token FILE",
            "holdfast-agent config show",
        ] {
            let parsed = Cli::try_parse_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
        for line in ["holdfast-agent protect", "holdfast-agent protect /d --passphrase x"] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    const CONFIG: &str = "HOLDFAST_TEST_AGENT_CONFIG";

    #[test]
    #[ignore = "for a process of its own; the other test starts it"]
    fn in_a_process_of_its_own() {
        let config = std::env::var_os(CONFIG).unwrap();
        run_with(vec!["run".into(), "--config".into(), config]);
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let locked = status.lines().find(|line| line.starts_with("VmLck:")).unwrap();
        println!("{}", locked.split_whitespace().collect::<Vec<_>>().join(" "));
    }

    #[test]
    fn the_agent_keeps_its_memory_out_of_swap_or_says_once_that_it_may_not_and_goes_on() {
        let (dir, config) = crate::config::tests::config();
        let path = dir.path().join("with-socket.toml");
        let socket = dir.path().join("agent.toml/no-directory");
        let text = crate::config::Config { socket: socket.clone(), ..config };
        crate::config::tests::write(&path, &text.to_toml().unwrap());
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let name = "agent::program::tests::in_a_process_of_its_own";
        child.args(["--ignored", "--exact", "--nocapture", name]).env(CONFIG, &path);
        let output = child.output().unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(said.contains("1 passed") && said.contains("VmLck: "), "{said}");
        assert!(said.contains(socket.to_str().unwrap()), "it came as far as its socket: {said}");
        let refused = said.matches("no permission to lock its memory").count();
        assert_eq!(refused, usize::from(said.contains("VmLck: 0 kB")), "{said}");
    }
}

//! `holdfast-agent`: the service, and the commands that inspect and control it.
//!
//! Each command sends its work to the running agent over the control socket. If no agent is
//! running, the command does the work itself. Secrets are never passed as arguments.

mod commands;
mod config;
mod enrol;
#[cfg(windows)]
mod msi;
mod prompt;
mod secret;
mod setup;
#[cfg(windows)]
mod windows_service;

use std::ffi::OsString;

use holdfast_client::console::{CliError, CommandResult, Format, Printer, finish, parse_args};
use holdfast_core::hardening;

use crate::config::{Config, Sources};
use crate::platform;
use crate::service;

/// Encrypts the volumes of this machine, and escrows their recovery keys with Holdfast
#[derive(Debug, clap::Parser)]
#[command(
    name = "holdfast-agent",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    max_term_width = 100
)]
struct Cli {
    /// Output format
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
    /// Run the agent in the foreground, as the service does
    Run,
    /// Set up this device from a set-up file: configure the agent, enrol, and start the service
    ///
    /// The command can be repeated safely. If no server is reachable, or in an installer's chroot,
    /// the service enrols the device later.
    #[command(alias = "enroll")]
    Enrol(enrol::EnrolArgs),
    /// Show which volumes are protected, and what is pending, why and since when
    Status(commands::StatusArgs),
    /// Protect a volume: escrow a recovery key, and encrypt it in place if it is unencrypted
    Protect(commands::ProtectArgs),
    /// Answer the agent's pending questions, such as the passphrase for a first recovery key. Needs
    /// no privileges
    Prompt(prompt::PromptArgs),
    /// Set a new passphrase on all volumes that the boot needs, with the current passphrase or a
    /// recovery key. Needs root, or a login at this computer's own screen and keyboard
    SetPassphrase,
    /// Rotate the recovery key of one volume or of all volumes
    Rotate(commands::VolumeArgs),
    /// Verify now that the escrowed keys unlock their volumes
    VerifyKeys,
    /// Send a compliance report to the servers now
    Report,
    /// Request an exemption from the encryption policy for a user of this machine. It applies
    /// immediately, for up to 7 days, until an administrator decides
    RequestExemption(commands::ExemptionArgs),
    /// Show the keys and the report that are waiting to be sent to the servers
    Spool,
    /// Validate or print the configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Run an action of the MSI
    #[cfg(windows)]
    #[command(subcommand, hide = true)]
    Msi(msi::MsiCommand),
}

/// The configuration and printer shared by all commands.
struct Context {
    config: Config,
    printer: Printer,
}

/// Runs `holdfast-agent` with the process's command-line arguments, and returns its exit code.
pub fn run() -> u8 {
    run_command_line(std::env::args_os())
}

/// Returns the command-line definition, for generating documentation.
pub fn command() -> clap::Command {
    <Cli as clap::CommandFactory>::command()
}

/// Runs `holdfast-agent` with the given arguments, which exclude the program name, and returns its
/// exit code.
pub fn run_with(args: Vec<OsString>) -> u8 {
    run_command_line([OsString::from("holdfast-agent")].into_iter().chain(args))
}

fn run_command_line(line: impl IntoIterator<Item = OsString>) -> u8 {
    let cli: Cli = match parse_args(line) {
        Ok(cli) => cli,
        Err(code) => return code,
    };

    let printer = Printer::new(cli.output);
    let is_service = matches!(cli.command, Command::Run);
    let run_to_completion = move || run_command(cli, printer);
    let result = if is_service { platform::host(run_to_completion) } else { run_to_completion() };
    finish(result, printer)
}

fn run_command(mut cli: Cli, printer: Printer) -> CommandResult {
    hardening::keep_memory_private().map_err(|error| {
        CliError::failed(format!("this process's memory can't be kept private: {error}"))
    })?;

    // Handle the MSI's actions and the Windows service first, because they must work even if the
    // configuration is missing or invalid.
    #[cfg(windows)]
    match &cli.command {
        Command::Msi(command) => return msi::run(command, printer),
        Command::Run if platform::service::is_running() => {
            return windows_service::run(&cli.sources);
        }
        _ => {}
    }

    // `prompt` and `set-passphrase` are run by ordinary users, who may not read the configuration.
    // Look up only the socket for them, and skip loading the configuration.
    let prompt_action = match cli.command {
        Command::Prompt(args) => Some(args.action()),
        Command::SetPassphrase => Some(prompt::Action::SetPassphrase),
        _ => None,
    };
    if let Some(action) = prompt_action {
        let socket = cli.sources.socket().map_err(|error| CliError::usage(error.to_string()))?;
        return prompt::run(&socket, action, printer);
    }

    if let Command::Enrol(args) = &mut cli.command {
        args.prepare(&mut cli.sources)?;
    }
    let config = cli.sources.load().map_err(|error| CliError::usage(error.to_string()))?;

    let is_service = matches!(cli.command, Command::Run);
    // A command prints its own outcome, so it logs only errors that it cannot otherwise report.
    let level = if is_service { config.log.level.as_str() } else { "error" };
    platform::start_log(&config, level).map_err(|error| CliError::usage(error.to_string()))?;

    if let Err(error) = hardening::lock_memory_if_unlimited() {
        tracing::warn!(
            %error,
            event = "agent.memory_lock_failed",
            "this process has no permission to lock its memory, so secrets may be swapped to disk \
             unless its service forbids that (MemorySwapMax=0)"
        );
    }

    let runtime = service::runtime()?;
    let context = Context { config, printer };
    let result = runtime.block_on(dispatch(context, cli.command));

    // Shut down without waiting for blocking tasks, because a disk read may hang.
    runtime.shutdown_background();
    result
}

async fn dispatch(context: Context, command: Command) -> CommandResult {
    match command {
        Command::Run => service::run(context.config).await,
        Command::Enrol(args) => enrol::run(&context, args).await,
        Command::Status(args) => commands::status(&context, &args).await,
        Command::Protect(args) => commands::protect(&context, args).await,
        Command::Rotate(args) => commands::rotate(&context, args).await,
        Command::Prompt(_) | Command::SetPassphrase => {
            Err(CliError::failed("this is a bug in the agent: the command needs no configuration"))
        }
        Command::VerifyKeys => commands::verify_keys(&context).await,
        Command::Report => commands::report(&context).await,
        Command::RequestExemption(args) => commands::request_exemption(&context, args).await,
        Command::Spool => commands::spool(&context).await,
        Command::Config(command) => config::run(&context, &command),
        #[cfg(windows)]
        Command::Msi(command) => msi::run(&command, context.printer),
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
    fn configuration_flags_are_accepted_before_and_after_the_command() {
        for line in [
            "holdfast-agent run --config a.toml --report-jitter-s 0",
            "holdfast-agent --servers a:1,b:1 status -o json --check",
            "holdfast-agent protect /dev/sdb1 --key-file -",
            "holdfast-agent rotate",
            "holdfast-agent enroll FILE",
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

    /// Runs in a child process, because the agent locks the memory of its whole process.
    fn run_agent_and_print_locked_memory(config: std::ffi::OsString) {
        run_with(vec!["run".into(), "--config".into(), config]);
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let locked = status.lines().find(|line| line.starts_with("VmLck:")).unwrap();
        println!("{}", locked.split_whitespace().collect::<Vec<_>>().join(" "));
    }

    #[test]
    fn agent_locks_its_memory_or_warns_once_and_continues() {
        if let Some(config) = std::env::var_os(CONFIG) {
            return run_agent_and_print_locked_memory(config);
        }

        let (dir, config) = crate::config::tests::config();
        let path = dir.path().join("with-socket.toml");
        let socket = dir.path().join("agent.toml/no-directory");
        let text = crate::config::Config { socket: socket.clone(), ..config };
        crate::config::tests::write(&path, &text.to_toml().unwrap());

        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let name = "cli::tests::agent_locks_its_memory_or_warns_once_and_continues";
        child.args(["--exact", "--nocapture", name]).env(CONFIG, &path);
        let output = child.output().unwrap();
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();

        assert!(printed.contains("1 passed") && printed.contains("VmLck: "), "{printed}");
        assert!(
            printed.contains(socket.to_str().unwrap()),
            "it came as far as its socket: {printed}"
        );
        let refused = printed.matches("no permission to lock its memory").count();
        assert_eq!(refused, usize::from(printed.contains("VmLck: 0 kB")), "{printed}");
    }
}

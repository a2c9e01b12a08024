//! The `holdfast` program: the command tree, and the commands that work on a server's own host
//! (`server`, `setup`, `config`, `backup`).

#![forbid(unsafe_code)]

mod backup;
mod backup_writer;
mod config;
mod missing;
mod restore;
mod server;
mod setup;

use std::process::ExitCode;

use clap::CommandFactory as _;
use holdfast_cli::{
    ConnectionArgs, Context, approval, audit, cert, change, cluster, device, disclosure, enrol,
    exemption, grant, import, key, login, operator, pki, policy, receipt, report, token,
};
use holdfast_client::console::{CliError, Done, Exit, Format, Printer, finish, parsed};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_devtools::{bench, demo, dev};

/// A consensus-backed store for disk-encryption recovery keys
#[derive(Debug, clap::Parser)]
#[command(
    name = "holdfast",
    version = holdfast_core::planted::VERSION,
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
    connection: ConnectionArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Find, disclose and escrow recovery keys
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Ask for an approval to disclose a key, and approve what others ask for
    #[command(subcommand)]
    Approval(approval::ApprovalCommand),
    /// Show and set how much may be disclosed; lift the quotas on a day of mass recovery
    #[command(subcommand)]
    Disclosure(disclosure::DisclosureCommand),
    /// List, approve and cancel pending changes: those that loosen dual control
    #[command(subcommand)]
    Change(change::ChangeCommand),
    /// Import recovery keys from Active Directory, MBAM, ConfigMgr, Entra and other systems
    Import(import::ImportArgs),
    /// Verify receipts that were kept, without any server
    #[command(subcommand)]
    Receipt(receipt::ReceiptCommand),
    /// Read, export and verify the audit chain
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Write the state of the cluster to a file, and check such files
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Hold a server still for tools that copy its files or its disk
    #[command(subcommand)]
    BackupWriter(backup_writer::WriterCommand),
    /// Make a cluster from a backup, when all servers but one are lost or all. Run it on the first server, before that is started
    Restore(Box<restore::RestoreArgs>),
    /// Make a backup from the data directory of a server that is left, when no majority is
    Recover(restore::RecoverArgs),
    /// Make, show and change the cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show devices, put them into groups, and report as one
    #[command(subcommand)]
    Device(device::DeviceCommand),
    /// Make reports over all devices: who complies, which keys are missing, who is silent
    #[command(subcommand)]
    Report(report::ReportCommand),
    /// Show and set what is wanted of devices, and why one does not comply
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Exempt users from that for a while
    #[command(subcommand)]
    Exemption(exemption::ExemptionCommand),
    /// Show and change who may do what
    #[command(subcommand)]
    Grant(grant::GrantCommand),
    /// Deny certificates that were lost or stolen, and allow them again
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Seal and unseal servers: the root key and its shares
    #[command(subcommand)]
    Operator(operator::OperatorCommand),
    /// Enrol this device with a one-time token, or issue such tokens
    Enrol(enrol::EnrolArgs),
    /// Make and show the CA that signs the certificates of devices that enrol
    #[command(subcommand)]
    AgentCa(token::AgentCaCommand),
    /// Log in at an OIDC provider, to work without a certificate for some minutes
    Login(login::LoginArgs),
    /// Forget the access token of the last login
    Logout,
    /// Make this host a server, step by step; undone if a step fails
    #[command(subcommand)]
    Setup(setup::SetupCommand),
    /// Make the certificate authorities, certificates and the root key
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Check or show a server's configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Run one server of a cluster
    Server(Box<server::ServerArgs>),
    /// Run a cluster of three servers on this machine, to try things out
    Dev(dev::DevArgs),
    /// Show the whole story on this machine: escrow, failover, audited disclosure, recovery
    Demo(demo::DemoArgs),
    /// Measure a cluster
    Bench(bench::BenchArgs),
    /// The agent of this machine, as `holdfast-agent` is; for the demonstration, which has one program only
    #[command(hide = true, disable_help_flag = true)]
    Agent {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<std::ffi::OsString>,
    },
    /// Write the manual pages, for packages
    #[command(hide = true)]
    Man {
        /// Directory to write them to
        dir: std::path::PathBuf,
    },
    /// Print completions for a shell
    Completions {
        /// The shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, clap::Subcommand)]
enum ClusterCommand {
    #[command(flatten)]
    Api(cluster::ClusterCommand),
    /// Admit one new host as a server
    ///
    /// Prints the invitation for `holdfast setup server --join`, asks you to confirm a code that
    /// both hosts show, and waits until the new host is a server.
    ///
    /// Example: `holdfast cluster invite --host keys2.example.org`
    Invite(setup::InviteArgs),
}

/// Runs the command that the process was started with.
pub fn run() -> ExitCode {
    let cli: Cli = match parsed(std::env::args_os()) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let context = Context { connection: cli.connection, printer: Printer::new(cli.output) };
    // Keys pass through clients as well as servers.
    if let Err(error) = holdfast_core::hardening::keep_memory_private() {
        let what = format!("this process's memory can't be kept private: {error}");
        return finish(Err(CliError::failed(what)), context.printer);
    }
    // Nobody else may change what a command writes, such as a CA certificate or an export.
    holdfast_core::hardening::restrict_umask(0o022);
    match cli.command {
        Command::Server(args) => server::run(*args, context.printer),
        Command::Agent { args } => holdfast_agent::program::run_with(args),
        command => {
            let printer = context.printer;
            finish(run_command(context, command), printer)
        }
    }
}

fn run_command(context: Context, command: Command) -> Done {
    match command {
        Command::Pki(command) => run_pki(command, context.printer),
        Command::Config(command) => config::run(command, context.printer),
        Command::Receipt(command) => receipt::run(&context, command),
        Command::Recover(args) => restore::recover(&context, &args),
        Command::Logout => login::log_out(&context),
        Command::Completions { shell } => completions(shell, context.printer),
        Command::Man { dir } => manual(&dir),
        command => run_async(context, command),
    }
}

fn run_async(context: Context, command: Command) -> Done {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::failed(format!("starting the runtime: {error}")))?;
    runtime.block_on(dispatch(context, command))
}

async fn dispatch(context: Context, command: Command) -> Done {
    match command {
        Command::Key(command) => key::run(&context, command).await,
        Command::Approval(command) => approval::run(&context, command).await,
        Command::Disclosure(command) => disclosure::run(&context, command).await,
        Command::Change(command) => change::run(&context, command).await,
        Command::Audit(command) => audit::run(&context, command).await,
        Command::Import(args) => import::run(&context, args).await,
        Command::Backup(command) => backup::run(&context, command).await,
        Command::BackupWriter(command) => backup_writer::run(&context, command).await,
        Command::Restore(args) => restore::restore(&context, *args).await,
        Command::Cluster(ClusterCommand::Api(command)) => cluster::run(&context, command).await,
        Command::Cluster(ClusterCommand::Invite(args)) => setup::invite(&context, args).await,
        Command::Setup(command) => setup::run(&context, command).await,
        Command::Device(command) => device::run(&context, command).await,
        Command::Report(command) => report::run(&context, command).await,
        Command::Policy(command) => policy::run(&context, command).await,
        Command::Exemption(command) => exemption::run(&context, command).await,
        Command::Grant(command) => grant::run(&context, command).await,
        Command::Enrol(args) => enrol::run(&context, args).await,
        Command::AgentCa(command) => token::run_agent_ca(&context, command).await,
        Command::Login(args) => login::run(&context, args).await,
        Command::Cert(command) => cert::run(&context, command).await,
        Command::Operator(command) => operator::run(&context, command).await,
        Command::Dev(args) => dev::run(&context, args).await,
        Command::Demo(args) => demo::run(&context, args).await,
        Command::Bench(args) => bench::run(&context, args).await,
        Command::Server(_)
        | Command::Pki(_)
        | Command::Config(_)
        | Command::Receipt(_)
        | Command::Recover(_)
        | Command::Logout
        | Command::Man { .. }
        | Command::Completions { .. } => Err(CliError::failed("this command runs elsewhere")),
        Command::Agent { .. } => Err(CliError::failed("this command runs elsewhere")),
    }
}

fn run_pki(command: pki::PkiCommand, printer: Printer) -> Done {
    printer.print(&pki::run(command, SystemClock.now())?)?;
    Ok(Exit::Ok)
}

fn completions(shell: clap_complete::Shell, printer: Printer) -> Done {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "holdfast", &mut script);
    printer.raw(&script)?;
    Ok(Exit::Ok)
}

fn manual(dir: &std::path::Path) -> Done {
    let write = |name: &str, program: clap::Command| {
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(program, dir))
    };
    // The agent's pages have names that this program's hidden command would take.
    let own = Cli::command().mut_subcommands(|command| match command.get_name() {
        "agent" => command.name("agent-of-demo"),
        _ => command,
    });
    let written = write("server", own);
    let written = written.and_then(|()| write("agent", holdfast_agent::program::command()));
    written.map_err(|error| CliError::failed(format!("{}: {error}", dir.display())))?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn the_command_line_has_no_conflicting_arguments() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_output_format_is_taken_after_subcommands_and_their_arguments() {
        for line in [
            "holdfast -o json key find 1854c11f",
            "holdfast key -o json find 1854c11f",
            "holdfast key find 1854c11f -o json",
            "holdfast key find 1854c11f --output=json",
        ] {
            let cli = Cli::try_parse_from(line.split(' ')).unwrap();
            assert_eq!(cli.output, Format::Json, "{line}");
        }
    }

    #[test]
    fn enrol_is_a_command_of_the_device_and_of_administrators() {
        let device = "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5";
        let enrol = format!("holdfast enrol --token-file t --device {device} --out o");
        let token = format!("holdfast enrol token create --device {device}");
        for line in [
            enrol.clone(),
            format!("{enrol} --addr a:1 --ca f -o json"),
            enrol.replace("enrol ", "--addr a:1 enrol "),
            token.clone(),
            format!("{token} --ttl 7d --addr a:1"),
            token.replace("enrol ", "-o json --addr a:1 enrol "),
            "holdfast enrol token create --group berlin --count 7".to_owned(),
            "holdfast enrol token list --addr a:1".to_owned(),
            "holdfast enrol renew --out o --cert c --key k".to_owned(),
            "holdfast agent-ca create --replace".to_owned(),
        ] {
            let parsed = Cli::try_parse_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
        for line in [
            "holdfast enrol --token-file t --out o".to_owned(),
            "holdfast enrol token create".to_owned(),
            "holdfast enrol token create --group berlin".to_owned(),
            format!("{token} --group berlin --count 7"),
            format!("{token} --count 7"),
            format!("{enrol} token list"),
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn a_grant_may_name_groups_and_a_change_of_a_group_several_devices() {
        let device = "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5";
        for line in [
            "holdfast grant add bob help-desk".to_owned(),
            "holdfast grant add bob help-desk --group berlin --group munich".to_owned(),
            "holdfast grant add --group berlin mia data-migration -o json".to_owned(),
            format!("holdfast device group add berlin {device} {{{device}}}"),
            format!("holdfast device group remove berlin {device}"),
            format!("holdfast device group list {device}"),
            "holdfast device list --group berlin".to_owned(),
        ] {
            let parsed = Cli::try_parse_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
        for line in [
            "holdfast grant remove bob help-desk --group berlin".to_owned(),
            "holdfast grant add bob help-desk --group a/b".to_owned(),
            "holdfast device group add berlin".to_owned(),
            format!("holdfast device group add a/b {device}"),
            "holdfast device list --group a/b".to_owned(),
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn quotas_and_approvals_are_commands_of_their_own() {
        let key = "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5";
        for line in [
            format!("holdfast approval request {key} --reason LOST_PIN --user eve@corp"),
            "holdfast approval grant 17".to_owned(),
            "holdfast approval deny 17 --reason no".to_owned(),
            "holdfast approval list --all -o json".to_owned(),
            format!("holdfast key disclose {key} --reason LOST_PIN --approval 17"),
            "holdfast disclosure status".to_owned(),
            "holdfast disclosure policy --per-hour 50 --dual-control vip,board".to_owned(),
            "holdfast disclosure policy --no-dual-control --approval-ttl 5m".to_owned(),
            "holdfast disclosure mass-recovery propose --for 8h --reason update".to_owned(),
            "holdfast disclosure mass-recovery confirm 3".to_owned(),
            "holdfast disclosure mass-recovery end".to_owned(),
        ] {
            let parsed = Cli::try_parse_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
        for line in [
            "holdfast approval grant 0",
            "holdfast disclosure policy",
            "holdfast disclosure policy --per-hour 0",
            "holdfast disclosure policy --per-hour 1001",
            "holdfast disclosure policy --no-dual-control --dual-control vip",
            "holdfast disclosure mass-recovery propose",
            "holdfast disclosure mass-recovery confirm",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn a_recovery_key_is_never_taken_from_the_argument_list() {
        let command = Cli::command();
        let key = command.find_subcommand("key").unwrap();
        let escrow = key.find_subcommand("escrow").unwrap();
        assert!(escrow.get_positionals().next().is_none());
    }
}

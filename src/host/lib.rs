//! The `holdfast` program: the command tree, and the commands that work on a server's own host
//! (`server`, `setup`, `config`, `backup`).

#![forbid(unsafe_code)]

mod backup;
mod backup_file;
mod backup_writer;
mod config;
mod custody;
mod help;
mod lost_changes;
mod missing;
mod rehearse;
mod restore;
mod root_key;
mod server;
mod setup;

use std::process::ExitCode;

use clap::CommandFactory as _;
use holdfast_cli::{
    ConnectionArgs, Context, approval, audit, cert, change, cluster, device, disclosure, enrol,
    exemption, grant, import, key, login, operator, pki, policy, receipt, report, token, user,
};
use holdfast_client::console::{
    CliError, CommandResult, Exit, Format, Printer, finish, parse_args,
};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_devtools::{bench, demo, dev};

/// A consensus-backed store for disk-encryption recovery keys
#[derive(Debug, clap::Parser)]
#[command(
    name = "holdfast",
    version = holdfast_core::bug_injection::VERSION,
    propagate_version = true,
    arg_required_else_help = true,
    max_term_width = 100,
    help_template = help::template::<Command>()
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
    connection: ConnectionArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Find, disclose and escrow recovery keys
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Request, approve and deny approvals for key disclosures
    #[command(subcommand)]
    Approval(approval::ApprovalCommand),
    /// Manage disclosure quotas, dual control and mass recovery
    #[command(subcommand)]
    Disclosure(disclosure::DisclosureCommand),
    /// List, approve and cancel pending changes that loosen a control
    #[command(subcommand)]
    Change(change::ChangeCommand),
    /// Show and change the settings of the cluster, such as retention periods
    #[command(subcommand)]
    Settings(holdfast_cli::settings::SettingsCommand),
    /// Import recovery keys from Active Directory, MBAM, Entra ID or files
    ///
    /// ConfigMgr databases and the exports of other systems are also supported. Without --yes, the
    /// command only shows what it would import.
    ///
    /// Example: `holdfast import ldaps://dc1.corp.example --user importer@corp.example --yes`
    Import(import::ImportArgs),
    /// Import new recovery keys from Active Directory or Entra ID continuously
    ///
    /// Run this as a service on a host that is not a server, with a certificate that has the role
    /// data-migration. `holdfast cluster status` shows its last success.
    ///
    /// Example: `holdfast sync ldaps://dc1.corp.example --user sync@corp.example --password-file
    /// password`
    Sync(holdfast_cli::sync::SyncArgs),
    /// Verify saved escrow receipts offline
    #[command(subcommand)]
    Receipt(receipt::ReceiptCommand),
    /// Read, export and verify the audit log
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Create, list, verify and restore backups of the cluster state
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Freeze and thaw a server for tools that copy its files or its disk
    #[command(subcommand)]
    BackupWriter(backup_writer::WriterCommand),
    /// Initialise the cluster, show its status and manage its members
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show devices, manage their groups, rotate keys and send reports
    #[command(subcommand)]
    Device(device::DeviceCommand),
    /// Run reports on compliance, missing keys and inactive devices
    #[command(subcommand)]
    Report(report::ReportCommand),
    /// Manage the compliance policy, and test a device against it
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Manage temporary exemptions from the encryption policy
    #[command(subcommand)]
    Exemption(exemption::ExemptionCommand),
    /// Erase the personal data of users
    #[command(subcommand)]
    User(user::UserCommand),
    /// Grant, revoke and list the roles of operators
    #[command(subcommand)]
    Grant(grant::GrantCommand),
    /// Renew your certificate, or deny lost and stolen ones
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Seal and unseal servers, and manage the root key and its shares
    #[command(subcommand)]
    Operator(operator::OperatorCommand),
    /// Enrol this device with a one-time token, or manage enrolment tokens
    Enrol(enrol::EnrolArgs),
    /// Manage the CAs that sign the certificates of enrolling devices
    #[command(subcommand)]
    AgentCa(token::AgentCaCommand),
    /// Log in through the portal, to work without a certificate
    ///
    /// The command prints an address to open in a browser. The access token is saved in a file and
    /// is valid for 15 minutes.
    ///
    /// Example: `holdfast login --portal https://keys.example.org`
    Login(login::LoginArgs),
    /// Delete the access token of the last login
    Logout,
    /// Set up this host as a server, and test the installation
    #[command(subcommand)]
    Setup(setup::SetupCommand),
    /// Create the certificate authorities, certificates and the root key
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Protect the root key on this host with a TPM or a PKCS #11 token
    #[command(subcommand)]
    RootKey(root_key::RootKeyCommand),
    /// Validate or show a server's configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Run one server of a cluster
    Server(Box<server::ServerArgs>),
    /// Run a three-server test cluster on this machine
    ///
    /// Example: `holdfast dev --dir /tmp/holdfast-dev`
    Dev(dev::DevArgs),
    /// Run a local demo of escrow, failover, audited disclosure and recovery
    Demo(demo::DemoArgs),
    /// Benchmark a cluster
    Bench(bench::BenchArgs),
    /// Run the agent, like `holdfast-agent`
    ///
    /// Used by the demo, which has only one executable.
    #[command(hide = true, disable_help_flag = true)]
    Agent {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<std::ffi::OsString>,
    },
    /// Write the manual pages, for packaging
    #[command(hide = true)]
    Man {
        /// Output directory
        dir: std::path::PathBuf,
    },
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, clap::Subcommand)]
enum BackupCommand {
    #[command(flatten)]
    Routine(backup::BackupCommand),
    /// Test that the newest backup can be restored, and record the success
    ///
    /// The backup is restored into a temporary directory (TMPDIR). No server is started, and nothing
    /// is written to the backup location. The cluster only records the time of the success.
    ///
    /// Example: `holdfast backup rehearse /mnt/backup/holdfast --key-file root.key`
    Rehearse(rehearse::RehearseArgs),
    /// Restore a cluster from a backup after losing two or all three servers
    ///
    /// Run this on the first server, before you start it.
    ///
    /// Example: `holdfast backup restore nightly.backup --config /etc/holdfast/server.toml --cert
    /// admin.pem --key admin.key`
    Restore(Box<restore::RestoreArgs>),
    /// Create a backup from a surviving server's data directory after quorum is lost
    ///
    /// Example: `holdfast backup from-data-dir /var/lib/holdfast/data --to one-disk.backup
    /// --key-file root.key`
    FromDataDir(restore::FromDataDirArgs),
}

#[derive(Debug, clap::Subcommand)]
enum ClusterCommand {
    #[command(flatten)]
    Api(cluster::ClusterCommand),
    /// Admit new hosts as servers, or rebuild a lost cluster on them
    ///
    /// Run this on the machine that has the CAs. For each host, the command prints the invitation
    /// for `holdfast setup server --join`, asks you to confirm a code that both machines show, and
    /// waits until the host is a server.
    ///
    /// Example: `holdfast cluster invite --host keys2.example.org --host keys3.example.org`
    Invite(setup::InviteArgs),
}

/// Parses the process's arguments and runs the command.
pub fn run() -> ExitCode {
    let cli: Cli = match parse_args(std::env::args_os()) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let context = Context { connection: cli.connection, printer: Printer::new(cli.output) };
    // Clients handle plaintext keys too, not only servers.
    if let Err(error) = holdfast_core::hardening::keep_memory_private() {
        let what = format!("this process's memory can't be kept private: {error}");
        return finish(Err(CliError::failed(what)), context.printer);
    }
    // Other users must not be able to modify what a command writes, such as a CA certificate or an
    // export.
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

fn run_command(context: Context, command: Command) -> CommandResult {
    match command {
        Command::Pki(command) => run_pki(command, context.printer),
        Command::Config(command) => config::run(command, context.printer),
        Command::Receipt(command) => receipt::run(&context, command),
        Command::Backup(BackupCommand::FromDataDir(args)) => {
            restore::from_data_dir(&context, &args)
        }
        Command::Logout => login::log_out(&context),
        Command::Completions { shell } => completions(shell, context.printer),
        Command::Man { dir } => manual(&dir),
        command => run_async(context, command),
    }
}

fn run_async(mut context: Context, command: Command) -> CommandResult {
    // These commands choose their own cluster, and a benchmark must never default to a real one.
    let has_own_cluster = matches!(
        command,
        Command::Bench(_)
            | Command::Demo(_)
            | Command::Dev(_)
            | Command::Login(_)
            | Command::Setup(_)
            | Command::Cluster(ClusterCommand::Invite(_))
    );
    if !has_own_cluster && let Some(local) = setup::local_administrator(&context.connection) {
        context.connection = local;
    }
    if !matches!(command, Command::Cert(cert::CertCommand::Renew))
        && let Some(warning) = context.connection.expiry_warning()
    {
        context.printer.progress(warning);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::failed(format!("starting the runtime: {error}")))?;
    runtime.block_on(dispatch(context, command))
}

async fn dispatch(context: Context, command: Command) -> CommandResult {
    match command {
        Command::Key(command) => key::run(&context, command).await,
        Command::Approval(command) => approval::run(&context, command).await,
        Command::Disclosure(command) => disclosure::run(&context, command).await,
        Command::Change(command) => change::run(&context, command).await,
        Command::Settings(command) => holdfast_cli::settings::run(&context, command).await,
        Command::Audit(command) => audit::run(&context, command).await,
        Command::Sync(args) => holdfast_cli::sync::run(&context, args).await,
        Command::Import(args) => import::run(&context, args).await,
        Command::Backup(BackupCommand::Routine(command)) => backup::run(&context, command).await,
        Command::Backup(BackupCommand::Rehearse(args)) => rehearse::run(&context, &args).await,
        Command::Backup(BackupCommand::Restore(args)) => restore::restore(&context, *args).await,
        Command::BackupWriter(command) => backup_writer::run(&context, command).await,
        Command::Cluster(ClusterCommand::Api(command)) => cluster::run(&context, command).await,
        Command::Cluster(ClusterCommand::Invite(args)) => setup::invite(&context, args).await,
        Command::Setup(command) => setup::run(&context, command).await,
        Command::RootKey(command) => root_key::run(command, context.printer).await,
        Command::Device(command) => device::run(&context, command).await,
        Command::Report(command) => report::run(&context, command).await,
        Command::Policy(command) => policy::run(&context, command).await,
        Command::Exemption(command) => exemption::run(&context, command).await,
        Command::User(command) => user::run(&context, command).await,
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
        | Command::Backup(BackupCommand::FromDataDir(_))
        | Command::Logout
        | Command::Man { .. }
        | Command::Completions { .. } => Err(CliError::failed("this command runs elsewhere")),
        Command::Agent { .. } => Err(CliError::failed("this command runs elsewhere")),
    }
}

fn run_pki(command: pki::PkiCommand, printer: Printer) -> CommandResult {
    printer.print(&pki::run(command, SystemClock.now())?)?;
    Ok(Exit::Ok)
}

fn completions(shell: clap_complete::Shell, printer: Printer) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "holdfast", &mut script);
    printer.raw(&script)?;
    Ok(Exit::Ok)
}

fn manual(dir: &std::path::Path) -> CommandResult {
    let write = |name: &str, program: clap::Command| {
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(program, dir))
    };
    // Rename the hidden `agent` command, whose page names would collide with those of
    // `holdfast-agent`.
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
    mod help;
    mod manual;

    use clap::Parser as _;

    use super::*;

    #[test]
    fn the_command_line_has_no_conflicting_arguments() {
        Cli::command().debug_assert();
    }

    #[test]
    fn output_flag_is_accepted_at_any_position() {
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
    fn enrol_parses_device_arguments_and_token_subcommands() {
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
    fn grant_accepts_groups_and_group_commands_accept_devices() {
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
    fn approval_and_disclosure_commands_parse() {
        let key = "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5";
        for line in [
            format!("holdfast approval request {key} --reason LOST_PIN --user eve@corp"),
            "holdfast approval approve 17".to_owned(),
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
            "holdfast approval approve 0",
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

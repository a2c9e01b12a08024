//! A real mail server, which refuses every recipient without a mailbox.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use holdfast_devtools::local_cluster::wait_for;

use super::harness::{WAIT_TIMEOUT, temporary_dir, write_file};
use super::require;

/// The user and the group that own the mailboxes.
const NOBODY: u32 = 65_534;
/// The services that accept mail and deliver it to files, none of them in a chroot.
const SERVICES: &str = "\
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
proxymap unix - - n - - proxymap
virtual unix - n n - - virtual
anvil unix - - n - 1 anvil
postlog unix-dgram n - n - 1 postlogd
";

/// An instance of Postfix for the domain `mail.example`. It is stopped on drop.
pub(crate) struct Postfix {
    directory: tempfile::TempDir,
}

impl Postfix {
    /// Starts an instance on a loopback port, with a mailbox for each of these local parts.
    pub(crate) fn start(port: u16, mailboxes: &[&str]) -> Self {
        require::root();
        require::tool("postfix");

        let directory = temporary_dir();
        let root = directory.path();
        std::fs::set_permissions(root, Permissions::from_mode(0o755)).unwrap();
        for name in ["etc", "queue", "mail"] {
            std::fs::create_dir(root.join(name)).unwrap();
        }
        std::os::unix::fs::chown(root.join("mail"), Some(NOBODY), Some(NOBODY)).unwrap();

        let map: Vec<_> =
            mailboxes.iter().map(|name| format!("{name}@mail.example={name}")).collect();
        let settings = format!(
            "compatibility_level = 3.6\nmyhostname = mx.mail.example\nmydestination =\n\
             inet_protocols = ipv4\nalias_maps =\nsmtpd_peername_lookup = no\n\
             smtpd_relay_restrictions = reject_unauth_destination\n\
             queue_directory = {root}/queue\ndata_directory = {root}/data\n\
             maillog_file_prefixes = {root}\nmaillog_file = {root}/log\n\
             virtual_mailbox_domains = mail.example\nvirtual_mailbox_base = {root}/mail\n\
             virtual_mailbox_maps = inline:{{ {map} }}\n\
             virtual_uid_maps = static:{NOBODY}\nvirtual_gid_maps = static:{NOBODY}\n",
            root = root.display(),
            map = map.join(", "),
        );
        let services = format!("127.0.0.1:{port} inet n - n - - smtpd\n{SERVICES}");
        write_file(&root.join("etc/main.cf"), settings.as_bytes());
        write_file(&root.join("etc/master.cf"), services.as_bytes());

        let postfix = Self { directory };
        assert!(postfix.control("start"), "{}", postfix.read("log"));
        postfix
    }

    /// Returns all mail in a mailbox.
    pub(crate) fn mailbox(&self, name: &str) -> String {
        self.read(&format!("mail/{name}")).replace("=\n", "")
    }

    /// Waits until a mailbox contains `text`.
    pub(crate) async fn wait_for_mail(&self, name: &str, text: &str) {
        let condition = format!("{name} has mail with {text:?}");
        let delivered = wait_for(&condition, WAIT_TIMEOUT, || async {
            let mail = self.mailbox(name);
            if mail.contains(text) { Ok(()) } else { Err(mail + &self.read("log")) }
        });
        delivered.await.unwrap();
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.directory.path().join(path)).unwrap_or_default()
    }

    fn control(&self, action: &str) -> bool {
        let mut command = Command::new("postfix");
        command.arg("-c").arg(self.directory.path().join("etc")).arg(action);
        command.status().is_ok_and(|status| status.success())
    }
}

impl Drop for Postfix {
    fn drop(&mut self) {
        self.control("abort");
    }
}

//! The shell script that `dev` writes next to `dev.json`. Load it with `. DIR/environment`.

use holdfast_client::console::shell_quoted;

use super::DevView;

/// Returns a POSIX shell script that sets the server addresses for operators and for an agent,
/// defines a function to switch identity (`as admin`), and sets each server's process id.
pub(super) fn environment(view: &DevView) -> String {
    let program = shell_quoted(view.program.parent().unwrap_or(&view.program));
    let servers = &view.endpoints;
    let ca = shell_quoted(&view.node_ca);
    let identities = shell_quoted(&view.identities);
    let processes: String =
        view.nodes.iter().map(|node| pid_assignment(node.node_id, node.pid) + "\n").collect();

    format!(
        "PATH={program}:$PATH\n\
         export HOLDFAST_ADDR={servers} HOLDFAST_CACERT={ca}\n\
         export HOLDFAST_AGENT_SERVERS={servers} HOLDFAST_AGENT_NODE_CA={ca}\n\
         as() {{ export HOLDFAST_CERT={identities}/operator-\"$1\".pem \
         HOLDFAST_KEY={identities}/operator-\"$1\".key; }}\n\
         {processes}"
    )
}

/// Returns the shell assignment of a server's process id. If the server is down, the value is empty
/// and not 0, because `kill -9 0` would kill the shell and everything that it started.
fn pid_assignment(server: u64, pid: u32) -> String {
    if pid == super::NO_PID {
        return format!("server{server}=");
    }

    format!("server{server}={pid}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_server_has_an_empty_process_id() {
        assert_eq!(pid_assignment(1, 4711), "server1=4711");
        assert_eq!(pid_assignment(2, 0), "server2=");
    }
}

//! What `dev` leaves for a shell beside `dev.json`: `. DIR/environment`.

use super::{DevView, quoted};

/// Variables and one function, in the words of any POSIX shell: where the servers are, for operators and for an agent, who somebody is
/// (`as admin`), and which process a server is.
pub(super) fn environment(view: &DevView) -> String {
    let program = quoted(view.program.parent().unwrap_or(&view.program));
    let (servers, doors, ca) = (&view.endpoints, &view.enrolment, quoted(&view.node_ca));
    let who = quoted(&view.identities);
    let processes: String =
        view.nodes.iter().map(|node| process(node.node_id, node.pid) + "\n").collect();
    format!(
        "PATH={program}:$PATH\n\
         export HOLDFAST_ADDR={servers} HOLDFAST_CACERT={ca}\n\
         export HOLDFAST_AGENT_SERVERS={servers} HOLDFAST_AGENT_ENROLMENT_SERVERS={doors} HOLDFAST_AGENT_NODE_CA={ca}\n\
         as() {{ export HOLDFAST_CERT={who}/operator-\"$1\".pem HOLDFAST_KEY={who}/operator-\"$1\".key; }}\n\
         {processes}"
    )
}

/// Empty for a server that is down: `kill -9 0` would end the shell and all that it has started.
fn process(server: u64, pid: u32) -> String {
    let pid = Some(pid).filter(|pid| *pid != 0).map(|pid| pid.to_string()).unwrap_or_default();
    format!("server{server}={pid}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_down_has_no_process_that_a_shell_could_kill() {
        assert_eq!(process(1, 4711), "server1=4711");
        assert_eq!(process(2, 0), "server2=");
    }
}

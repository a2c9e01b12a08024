//! Tests that one `holdfast key disclose` opens every volume in the crypttab of a real agent.

use std::process::Command;

use holdfast_core::fs::private::{create_private_dir, replace_private};
use serde_json::Value;

use crate::commands::Machine;
use crate::exit;
use crate::fixture::{PASSPHRASE, assert_success, opens};
use crate::require;

#[tokio::test]
async fn one_disclosure_opens_every_volume_of_the_boot_in_the_order_of_crypttab() {
    require::root();
    require::tool("unshare");
    let names = ["stick", "second", "first"];
    let machine = Machine::start(&names).await;
    let [stick, second, first] = names.map(|name| {
        let protect = ["protect", &machine.path(name), "--key-file", "-"];
        machine.volume(&machine.run(&protect, PASSPHRASE, exit::OK), name)
    });
    let text = |volume: &Value, field: &str| volume[field].as_str().unwrap().to_owned();
    let lines = [(&first, "luks"), (&stick, "noauto"), (&second, "luks")]
        .map(|(one, options)| format!("{0} UUID={0} none {options}\n", text(one, "volume_id")));
    let etc = machine.world.rig.path("etc");
    create_private_dir(&etc).unwrap();
    replace_private(&etc.join("crypttab"), lines.concat().as_bytes()).unwrap();
    let script = r#"mount -t overlay overlay -o "lowerdir=$0:/etc" /etc && exec "$@""#;
    let mut report = Command::new("unshare");
    report.args(["--mount", "sh", "-c", script]).arg(&etc);
    report.args([crate::programs::agent(), "report", "--config"]).arg(&machine.config);
    assert_success(&report.output().unwrap());

    let cluster = &machine.world.cluster;
    let helen = cluster.operator(&"helen".parse().unwrap()).unwrap();
    let disclose = |format: &str| {
        let mut command = Command::new(crate::programs::holdfast());
        command
            .env("HOLDFAST_ADDR", cluster.endpoints())
            .env("HOLDFAST_CACERT", cluster.client_ca());
        command.env("HOLDFAST_CERT", &helen.certificate).env("HOLDFAST_KEY", &helen.private_key);
        command.args(["-o", format, "key", "disclose", &text(&second, "key_id")]);
        let output = command.args(["--reason", "LOST_PASSPHRASE"]).output().unwrap();
        assert_success(&output);
        String::from_utf8(output.stdout).unwrap()
    };
    let printed: Value = serde_json::from_str(&disclose("json")).unwrap();
    let keys = printed["keys"].as_array().unwrap();
    let mount_points: Vec<_> = keys.iter().map(|one| text(&one["key"], "mount_point")).collect();
    assert_eq!(mount_points, ["first", "second"].map(|name| machine.path(name)));
    let [of_first, of_second] = [0, 1].map(|n| text(&keys[n], "recovery_key"));
    assert!(opens(&machine.world.rig.path("first"), None, of_first.as_bytes()));
    assert!(opens(&machine.world.rig.path("second"), None, of_second.as_bytes()));
    assert_eq!(printed["recovery_key"], of_second);
    let printed = disclose("table");
    assert_eq!(printed.lines().next(), Some(&*of_second), "the requested key comes first");
    assert!(printed.find(&of_first).unwrap() < printed.rfind(&of_second).unwrap());
}

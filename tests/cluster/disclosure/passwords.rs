//! Command-line tests of typed recovery passwords. Published examples are escrowed unchanged. An
//! invalid password is rejected before anything is sent, and the error names the faulty group.

use uuid::Uuid;

use crate::exit;
use crate::support::harness::Harness;

/// Published examples of valid recovery passwords: libbde, libbde.ini, dislocker's manual page,
/// bitcracker.
const VALID: [&str; 4] = [
    "471207-278498-422125-177177-561902-537405-468006-693451",
    "599907-126192-034078-378543-435050-262383-683309-100661",
    "563200-557084-108284-218900-019151-415437-694144-239976",
    "236808-089419-192665-495704-618299-073414-538373-542366",
];

/// Invalid passwords, each with the text that the error must contain.
const WRONG: [(&str, &str); 12] = [
    // Microsoft's own example: every group is divisible by 11, the last two are above 720885.
    ("111111-222222-333333-444444-555555-666666-777777-888888", "group 7"),
    ("471207-278498-422125-177177-561902-537405-468006-693452", "group 8"),
    ("471207-278498-422125-177178-561902-537405-468006-693451", "group 4"),
    // Two adjacent digits are swapped.
    ("471207-274898-422125-177177-561902-537405-468006-693451", "group 2"),
    // 720896 is 11 times 65536, which is one more than fits in two bytes.
    ("720896-278498-422125-177177-561902-537405-468006-693451", "group 1"),
    ("471207-278498-720896-177177-561902-537405-468006-693451", "group 3"),
    // Inputs that strtol would parse as 11.
    ("+00011-278498-422125-177177-561902-537405-468006-693451", "group 1"),
    ("471207-278498-422125-177177-561902-537405-468006--00011", "group 8"),
    ("471207- 00011-422125-177177-561902-537405-468006-693451", "group 2"),
    ("471207-278498-422125-177177-561902-537405-468006-\u{ff16}93451", "group 8"),
    ("\u{664}71207-278498-422125-177177-561902-537405-468006-693451", "group 1"),
    ("471207-278498-422125-177177-561902-537405-468006", "not 7"),
];

#[tokio::test(flavor = "multi_thread")]
async fn mistyped_passwords_are_rejected_by_group_and_valid_ones_round_trip() {
    let harness = Harness::start().await;
    let device = harness.device.to_string();
    let escrow = async |protector: &str, volume: &str, typed: &str| {
        let args =
            ["key", "escrow", "--device", &device, "--volume", volume, "--protector", protector];
        harness.run_with_input(&harness.agent, &args, typed).await
    };
    for (typed, names) in WRONG {
        let protector = Uuid::new_v4().to_string();
        let volume = Uuid::new_v4().to_string();
        let refused = escrow(&protector, &volume, typed).await.assert_code(exit::USAGE);
        assert!(refused.stderr().contains(names), "{typed}: {}", refused.stderr());
        assert!(refused.stdout().is_empty(), "{typed}");
        for group in typed.split('-').filter(|group| group.len() > 4) {
            assert!(
                !refused.stderr().contains(group),
                "no digit is repeated: {}",
                refused.stderr()
            );
        }
    }
    // None of these passwords was sent, so the servers do not know the device.
    harness
        .run(&harness.help_desk, &["key", "find", "--device", &device])
        .await
        .assert_code(exit::NOT_FOUND);
    harness.run(&harness.reader, &["device", "show", &device]).await.assert_code(exit::NOT_FOUND);

    for typed in VALID {
        let protector = Uuid::new_v4().to_string();
        let volume = Uuid::new_v4().to_string();
        escrow(&protector, &volume, typed).await.assert_code(exit::OK);
        let disclose =
            ["key", "disclose", &protector, "--reason", "LOST_PIN", "--user", "CORP\\alice"];
        let shown = harness.run(&harness.help_desk, &disclose).await.assert_code(exit::OK);
        assert_eq!(shown.stdout().lines().next(), Some(typed));
    }
    let found = ["key", "find", "--device", &device, "-o", "json"];
    let found = harness.run(&harness.help_desk, &found).await.assert_code(exit::OK).json();
    assert_eq!(found["keys"].as_array().unwrap().len(), VALID.len());
}

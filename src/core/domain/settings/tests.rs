//! Tests of the names, the limits and the classes of the settings.

use super::*;

/// Applies `KEY=VALUE` words. A section's name without `=` switches the section off.
fn edited(settings: &Settings, words: &str) -> Settings {
    let edit = |word: &str| match word.split_once('=') {
        Some((key, value)) => vec![SettingEdit::new(key, value).unwrap()],
        None => SettingEdit::unset_section(word),
    };
    settings.clone().with(&words.split_whitespace().flat_map(edit).collect::<Vec<_>>())
}

fn of(words: &str) -> Settings {
    edited(&Settings::default(), words)
}

#[test]
fn names_and_sizes_are_checked() {
    let field = |key: &str, value: &str| SettingEdit::new(key, value).err().map(|e| e.field);
    let file = |bytes| STANDARD.encode(vec![0; bytes]);
    let entry = |bytes| format!("self_service.claims.{}", "g".repeat(bytes));

    for (key, value, at_fault) in [
        ("portal.notice", "x".repeat(1024), None),
        ("portal.notice", "x".repeat(1025), Some("portal.notice")),
        ("portal.notice", "a\nb".into(), Some("portal.notice")),
        ("portal.notice.x", "a".into(), Some("key")),
        ("portal.cert", "a".into(), Some("key")),
        ("self_service.claims", "auditor".into(), Some("self_service.claims")),
        ("self_service.claims.desk\u{202e}", "auditor".into(), Some("self_service.claims")),
        (&entry(256), "auditor".into(), None),
        (&entry(257), "auditor".into(), Some("self_service.claims")),
        ("oidc.ca", file(limits::MAX_SETTING_FILE_BYTES), None),
        ("oidc.ca", file(limits::MAX_SETTING_FILE_BYTES + 1), Some("oidc.ca")),
        ("oidc.ca", "/etc/ca.pem".into(), Some("oidc.ca")),
    ] {
        assert_eq!(field(key, &value).as_deref(), at_fault, "{key}");
    }

    let groups = |count| {
        let words = (0..count).map(|n| format!("self_service.claims.{n:0>85}=auditor "));
        of(&words.collect::<String>()).check_size(SettingGroup::Login)
    };
    let fitting = limits::MAX_SETTING_GROUP_BYTES / 128;
    assert!(groups(fitting).is_ok() && groups(fitting + 1).is_err());
}

#[test]
fn entries_and_tables_are_removed_separately() {
    let settings =
        of("self_service.claims.a=auditor self_service.claims.a.b=help-desk oidc.issuer=x");

    assert_eq!(
        Vec::from_iter(
            edited(&settings, "self_service.claims.a=").table("self_service.claims").keys()
        ),
        ["a.b"]
    );
    assert_eq!(edited(&settings, "self_service.claims="), of("oidc.issuer=x"));
}

#[test]
fn description_has_every_change_and_no_secret() {
    let old = of("mail.password=one self_service.claims.a=auditor portal.notice=same");
    let new = edited(
        &old,
        "mail.password=two self_service.claims= self_service.claims.b=administrator oidc.ca=YWJj",
    );

    let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    let expected = [
        r#"mail.password from "(secret)" to "(secret)""#,
        &format!(r#"oidc.ca from "" to "sha256:{digest}""#),
        r#"self_service.claims.a from "auditor" to """#,
        r#"self_service.claims.b from "" to "administrator""#,
    ];
    assert_eq!(
        old.describe_changes(&new).iter().map(ToString::to_string).collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn a_change_has_the_strictest_class_of_its_settings() {
    let current = of("oidc.issuer=a oidc.audience=a portal.url=a oidc.second_factor_amr=otp,hwk \
         self_service.claims.A=a self_service.claims.B=b self_service.without=vip mail.server=a \
         audit.syslog=a audit.webhook=a backup.to=a backup.deleted_by=store \
         retention.audit_days=400");
    let alone = "portal.client_secret=b mail.password=b backup.secret_access_key=b \
        directory.password=b portal.notice=b backup.at=03:00 \
        backup.keep_days=8 mail.server=a retention.audit_days=401 retention.audit_days=off \
        device.retire_after_days=90";
    let two = "oidc oidc.issuer=b oidc.ca=YWJj oidc.subject_claim=b oidc.group_claim=b \
        oidc.audience=b portal.client_id=b portal.reauthentication=off portal.certificate=YWJj \
        oidc.second_factor_amr= oidc.second_factor_amr=pwd oidc.second_factor_acr=0 \
        self_service.without= self_service.claims.A=b self_service.claims.B= portal.url=b \
        directory.controllers=b directory.user=b mail mail.server=b mail.user=b \
        mail.addresses.A=b audit audit.syslog=b audit.syslog_ca=YWJj audit.webhook= backup \
        backup.endpoint=b backup.access_key_id=b audit.records_file=a user.domains=a \
        self_service.users=recent device.expired_renewal_days=366 audit.webhook_secret=b";
    let destructive = "backup.keep_days=6 backup.keep_weeks=x backup.keep_months=0 \
        backup.deleted_by= retention.audit_days=399 retention.privileged_caller_days=90";

    use SettingClass::{Alone, Destructive, Two};
    for (words, expected) in [(alone, Alone), (two, Two), (destructive, Destructive)] {
        for word in words.split_whitespace() {
            let new = edited(&current, &format!("portal.color=c {word}"));
            assert_eq!(current.class_of_change(&new, true), expected, "{word}");
        }
    }
}

#[test]
fn restrictions_survive_switching_the_provider_off() {
    let on = of("oidc.issuer=a oidc.second_factor_amr=otp self_service.without=vip");
    let off = edited(&on, "oidc self_service");

    assert_eq!(off, of("oidc.second_factor_amr=otp self_service.without=vip"));
    assert!(!off.has_section("oidc"));
    for word in ["oidc.issuer=a", "oidc.second_factor_amr=", "self_service.without="] {
        assert_eq!(off.class_of_change(&edited(&off, word), true), SettingClass::Two, "{word}");
    }
}

#[test]
fn every_secret_has_its_recipients() {
    let secrets = SETTINGS.iter().filter(|definition| definition.kind == SettingKind::Secret);
    let listed = secrets::RECIPIENTS.map(|(secret, _)| secret);
    assert_eq!(secrets.map(|definition| definition.name).collect::<Vec<_>>(), listed);

    for (secret, recipients) in secrets::RECIPIENTS {
        let old = of(&format!("{secret}=stored"));
        for key in recipients {
            let moved = edited(&old, &format!("{key}=YWJj"));
            assert_eq!(old.check_stored_secrets(&moved).unwrap_err().field, secret, "{key}");

            let has_fallback = key.starts_with("backup.");
            assert_eq!(moved.check_stored_secrets(&old).is_err(), has_fallback, "{key} is removed");
            for value in ["", "another"] {
                let replaced = edited(&moved, &format!("{secret}={value}"));
                assert_eq!(old.check_stored_secrets(&replaced), Ok(()), "{key}");
            }
        }
    }
}

#[test]
fn proposal_shows_the_values_that_were_prepared_for_it() {
    let kept = |old: &Settings, words| {
        let mut lines: Vec<_> =
            old.describe_proposal(&edited(old, words)).iter().map(ToString::to_string).collect();
        lines.retain(|line| line.contains(" stays "));
        lines.join(", ").replace(" stays ", "=").replace('"', "")
    };

    let off = of("portal.url=evil portal.self_service_url=b portal.notice=n portal.scope=s \
         oidc.second_factor_amr=pwd mail.server=m mail.from=f");
    let portal = "portal.scope=s, portal.self_service_url=b, portal.url=evil";

    assert_eq!(kept(&off, "oidc.issuer=a"), format!("oidc.second_factor_amr=pwd, {portal}"));
    assert_eq!(kept(&off, "directory.controllers=a"), portal);
    assert_eq!(kept(&off, "mail.password=p"), "mail.server=m");
    assert_eq!(kept(&edited(&off, "oidc.issuer=a"), "oidc.audience=a"), "");
}

#[test]
fn every_default_is_valid_and_is_not_stored() {
    for SettingDefinition { name, default, .. } in SETTINGS {
        let edit = SettingEdit::new(name, default).unwrap();
        assert_eq!(edit.value(), *default, "{name}");

        let settings = Settings::default().with(&[edit]);
        assert_eq!(settings, Settings::default(), "{name}");
        assert_eq!(settings.shown(name), *default);
    }
}

#[test]
fn periods_are_off_or_within_their_bounds() {
    for (key, low, high, default) in [
        ("device.retire_after_days", 30, 3650, None),
        ("device.expired_renewal_days", 1, 3650, Some(365)),
        ("retention.audit_days", 90, 36_500, None),
    ] {
        assert_eq!(Settings::default().days(key), default);
        assert_eq!(of(&format!("{key}=off")).days(key), None);

        for days in [low, high] {
            assert_eq!(of(&format!("{key}={days}")).days(key), Some(days));
        }

        for text in [&(low - 1).to_string(), &(high + 1).to_string(), "-1", "1y"] {
            let error = SettingEdit::new(key, text).unwrap_err();
            assert_eq!(error.field, key);
            assert!(error.problem.contains(&format!("from {low} to {high}, or `off`")), "{error}");
        }
    }
}

#[test]
fn values_that_the_state_machine_reads_are_checked_and_have_one_spelling() {
    let value = |key, text| SettingEdit::new(key, text).map(|edit| edit.value).map_err(|e| e.field);
    assert_eq!(value("retention.audit_days", "090").unwrap(), "90");
    assert_eq!(value("user.domains", "a.example = A, b").unwrap(), "a.example=A,b");
    assert_eq!(value("user.domains", "a b").unwrap_err(), "user.domains");
    assert_eq!(value("self_service.users", "all").unwrap_err(), "self_service.users");
}

#[test]
fn the_retention_of_backups_destroys_nothing_before_there_is_a_backup() {
    let class = |has_backups| {
        of("backup.to=a").class_of_change(&of("backup.to=a backup.keep_days=1"), has_backups)
    };
    assert_eq!([false, true].map(class), [SettingClass::Two, SettingClass::Destructive]);
}

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::ProtectorKind::{BitLockerRecoveryPassword, Luks2RecoveryKey, SnapdRecoveryKey};
use super::*;

const LIBBDE: &str = "471207-278498-422125-177177-561902-537405-468006-693451";
const MODHEX_KEY: &str = "cbdefghi-jklnrtuv-cbdefghi-jklnrtuv-vutrnlkj-ihgfedbc-vutrnlkj-ihgfedbc";

fn bitlocker(text: &str) -> Result<RecoveryKey, FormatError> {
    RecoveryKey::parse(BitLockerRecoveryPassword, text)
}

fn group(group: usize, fault: GroupFault) -> FormatError {
    FormatError::Group { group, fault }
}

#[test]
fn published_bitlocker_passwords_parse_to_their_published_keys() {
    for (text, key) in [
        (LIBBDE, "55a7e662e795eb3e8ac7d7be32a641f6"),
        (
            "599907-126192-034078-378543-435050-262383-683309-100661",
            "09d5d02c1a0c6d867e9a2d5da7f2bf23",
        ),
        (
            "563200-557084-108284-218900-019151-415437-694144-239976",
            "00c8d4c57426bc4dcd06879380f63855",
        ),
        (
            "236808-089419-192665-495704-618299-073414-538373-542366",
            "1854c11f6b4408b091db121a2fbf9ac0",
        ),
    ] {
        let parsed = bitlocker(text).unwrap();
        assert_eq!(parsed.expose_secret(), text);
        assert_eq!(hex::encode(*parsed.bitlocker_key().unwrap()), key);

        let spaced = bitlocker(&text.replace('-', " ")).unwrap();
        assert_eq!(spaced.expose_secret(), text, "the canonical form has dashes");
    }
}

#[test]
fn invalid_bitlocker_password_reports_the_group_and_the_defect() {
    for (text, error) in [
        ("111111-222222-333333-444444-555555-666666-777777-888888", group(7, GroupFault::Range)),
        ("471207-278498-422125-177177-561902-537405-468006-693452", group(8, GroupFault::Checksum)),
        ("471207-278498-422125-177177-561902-537405-468006-720896", group(8, GroupFault::Range)),
        (
            "+00011-278498-422125-177177-561902-537405-468006-693451",
            group(1, GroupFault::Character),
        ),
        ("471207-278498- 00011-177177-561902-537405-468006-693451", FormatError::Separators),
        ("471207-278498-422125-177177-561902-537405-468006-69345", group(8, GroupFault::Truncated)),
        ("471207-27849-422125-177177-561902-537405-468006-693451", group(2, GroupFault::Short)),
        ("471207-278498-422125-177177-561902-537405-468006-6934510", group(8, GroupFault::Length)),
        (
            "471207-278498-422125-177177-561902-537405-468006-６93451",
            group(8, GroupFault::Character),
        ),
        ("471207-278498-422125-177177-561902-537405-468006", FormatError::Groups(7)),
        ("471207-278498-422125-177177-561902-537405-468006-693451-", FormatError::Groups(9)),
        ("471207 278498-422125-177177-561902-537405-468006-693451", FormatError::Separators),
        ("", FormatError::Groups(1)),
        ("471207--278498-422125-177177-561902-537405-468006-693451", FormatError::Groups(9)),
        (
            "471207-278498-422125-177177-561902-537405-468006-693451\n",
            group(8, GroupFault::Character),
        ),
    ] {
        assert_eq!(bitlocker(text).unwrap_err(), error, "{text}");
    }

    let largest = LIBBDE.replace("693451", "720885");
    assert!(bitlocker(&largest).is_ok(), "the largest group there is");
}

#[test]
fn stripped_leading_zeros_are_restored_if_all_groups_are_valid() {
    let key = "019151-563200-557084-108284-218900-415437-694144-239976";
    let number = key.replace('-', "");
    for written in [&number[1..], &format!("{}\r\n", &number[1..])] {
        let parsed = RecoveryKey::parse_lenient(BitLockerRecoveryPassword, written).unwrap();
        assert_eq!(parsed.expose_secret(), key);
    }

    let short = |text: &str| RecoveryKey::parse_lenient(BitLockerRecoveryPassword, text);
    // 169345 would be as valid as 693451, so a missing digit is not guessed.
    for cut in [&LIBBDE[..54], &LIBBDE.replace('-', "")[..47]] {
        assert_eq!(short(cut).unwrap_err(), group(8, GroupFault::Truncated));
    }

    // 360019 without its 6 would be valid with a leading zero, but would be a different key.
    let typed = LIBBDE.replacen("471207", "30019", 1);
    for cut in [&key[1..], &LIBBDE[1..], &typed] {
        assert_eq!(short(cut).unwrap_err(), group(1, GroupFault::Short));
    }

    // A single group padded with zeros to eight groups would pass the checksums too.
    assert!(short("693451").is_err() && short(&number[6..]).is_err());
}

#[test]
fn every_single_wrong_digit_and_every_swap_of_neighbours_is_caught_in_its_group() {
    let digits: Vec<char> = LIBBDE.chars().collect();
    for at in (0..digits.len()).filter(|at| digits[*at] != '-') {
        for wrong in ('0'..='9').filter(|wrong| *wrong != digits[at]) {
            let mut typed = digits.clone();
            typed[at] = wrong;
            let error = bitlocker(&typed.iter().collect::<String>()).unwrap_err();
            let FormatError::Group { group, .. } = error else { panic!("{error}") };
            assert_eq!(group, at / 7 + 1);
        }

        if at + 1 < digits.len() && digits[at + 1] != '-' && digits[at] != digits[at + 1] {
            let mut typed = digits.clone();
            typed.swap(at, at + 1);
            assert!(bitlocker(&typed.iter().collect::<String>()).is_err());
        }
    }
}

#[test]
fn strict_luks2_parsing_requires_lower_case_and_dashes() {
    let luks2 = |text: &str| RecoveryKey::parse(Luks2RecoveryKey, text);
    assert_eq!(luks2(MODHEX_KEY).unwrap().expose_secret(), MODHEX_KEY);
    assert!(luks2(MODHEX_KEY).unwrap().bitlocker_key().is_none());

    let upper = MODHEX_KEY.to_uppercase();
    assert_eq!(luks2(&upper).unwrap_err(), group(1, GroupFault::Character));
    assert_eq!(luks2(&MODHEX_KEY.replace('-', " ")).unwrap_err(), FormatError::Groups(1));

    let wrong = MODHEX_KEY.replacen("jkln", "jkla", 1);
    assert_eq!(luks2(&wrong).unwrap_err(), group(2, GroupFault::Character));
    assert_eq!(luks2(&MODHEX_KEY[..70]).unwrap_err(), group(8, GroupFault::Length));
    assert_eq!(luks2(LIBBDE).unwrap_err(), group(1, GroupFault::Character));
}

#[test]
fn typed_input_is_normalised_where_that_is_safe() {
    let bare = LIBBDE.replace('-', "");
    for typed in [
        &format!("  {LIBBDE}\n"),
        &LIBBDE.replace('-', "  "),
        &LIBBDE.replace('-', " - "),
        &LIBBDE.replace('-', "\u{2013}"),
        &bare,
    ] {
        let parsed = RecoveryKey::parse_lenient(BitLockerRecoveryPassword, typed).unwrap();
        assert_eq!(parsed.expose_secret(), LIBBDE, "{typed:?}");
    }

    let upper = MODHEX_KEY.replace('-', "").to_uppercase();
    let parsed = RecoveryKey::parse_lenient(Luks2RecoveryKey, &upper).unwrap();
    assert_eq!(parsed.expose_secret(), MODHEX_KEY);

    // A key whose line ldapsearch has wrapped.
    let folded = format!("{}\n 1\n", &LIBBDE[..54]);
    let parsed = RecoveryKey::parse_lenient(BitLockerRecoveryPassword, &folded).unwrap();
    assert_eq!(parsed.expose_secret(), LIBBDE);

    // The file that Windows offers to save. Its text is localised.
    let saved = format!(
        "BitLocker Drive Encryption recovery \
         key\r\n\r\nIdentifier:\r\n\r\n\t8C9D0E1F-2A3B-4C5D-6E7F-8091A2B3C4D5\r\n\r\nRecovery \
         Key:\r\n\r\n\t{LIBBDE}\r\n"
    );
    let parsed = RecoveryKey::parse_lenient(BitLockerRecoveryPassword, &saved).unwrap();
    assert_eq!(parsed.expose_secret(), LIBBDE);

    let other = format!("{saved}{}\r\n", LIBBDE.replace("693451", "720885"));
    assert!(RecoveryKey::parse_lenient(BitLockerRecoveryPassword, &other).is_err(), "which one?");

    for wrong in ["", " ", "471207", "４71207", &bare[1..], &format!("{bare}1")] {
        assert!(RecoveryKey::parse_lenient(BitLockerRecoveryPassword, wrong).is_err(), "{wrong}");
    }
}

#[test]
fn snapd_key_is_eight_16_bit_numbers() {
    let text = "61665-00531-54469-09783-47273-19035-40077-28287";
    let bytes = hex::decode("e1f01302c5d43726a9b85b4a8d9c7f6e").unwrap();
    let key = RecoveryKey::from_snapd_bytes(&bytes.try_into().unwrap());
    let snapd = |text: &str| RecoveryKey::parse(SnapdRecoveryKey, text);

    assert_eq!(snapd(text).as_ref(), Ok(&key));
    assert_eq!(RecoveryKey::parse_lenient(SnapdRecoveryKey, &text.replace('-', "")), Ok(key));

    assert!(snapd(&text.replace("00531", "65535")).is_ok());
    assert_eq!(snapd(&text.replace("00531", "65536")), Err(group(2, GroupFault::Range)));
    assert_eq!(snapd(&text.replace("00531", "+0531")), Err(group(2, GroupFault::Character)));
    assert_eq!(snapd(LIBBDE), Err(group(1, GroupFault::Length)));
}

#[test]
fn generated_keys_are_well_formed_and_use_the_whole_range() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut all_ones_or_more = 0;
    for kind in [BitLockerRecoveryPassword, Luks2RecoveryKey, SnapdRecoveryKey] {
        for _ in 0..500 {
            let key = RecoveryKey::generate(kind, &mut rng);
            let parsed = RecoveryKey::parse(kind, key.expose_secret()).unwrap();
            assert_eq!(parsed, key);
            if key.expose_secret().starts_with(['6', '7', 'u', 'v']) {
                all_ones_or_more += 1;
            }
        }
    }
    assert!(all_ones_or_more > 50, "large groups occur: {all_ones_or_more}");

    let smallest = format_group(BitLockerRecoveryPassword, &[0; 4]);
    let largest = format_group(BitLockerRecoveryPassword, &[255; 4]);
    assert_eq!((smallest.as_str(), largest.as_str()), ("000000", "720885"));
    assert_eq!(format_group(Luks2RecoveryKey, &[0x01, 0x23, 0xcd, 0xef]).as_str(), "cbdertuv");
}

#[test]
fn neither_debug_nor_an_error_shows_any_of_the_key() {
    let key = bitlocker(LIBBDE).unwrap();
    assert_eq!(format!("{key:?}"), "RecoveryKey(BitLockerRecoveryPassword, [redacted])");

    let error = bitlocker(&LIBBDE.replace("693451", "693452")).unwrap_err();
    let shown = format!("{error} {error:?}");
    assert!(!shown.contains("69345"), "{shown}");
    assert_eq!(
        error.to_string(),
        "group 8 of the recovery key is mistyped: a digit is wrong or missing, or two are swapped"
    );
}

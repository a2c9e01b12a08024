//! Tests of the cipher suites of epochs.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn rotate_to(epoch: u32, suite: CipherSuite, allow_downgrade: bool) -> CommandBody {
    let CommandBody::Rotate(rotate) = rotate(epoch) else { unreachable!() };
    let epoch = EpochRecord { public_key: KemPublicKey::filled(suite, 3), ..rotate.epoch };
    CommandBody::Rotate(Rotate { epoch, allow_downgrade, ..rotate })
}

fn x_wing(epoch: u32) -> Sealed {
    Sealed { encapsulated_key: vec![5; 1120].into(), ..sealed(epoch, 5) }
}

#[test]
fn downgrade_must_be_allowed_and_is_audited() {
    let mut rig = Rig::ready();

    rig.accept(operator(ROOT), rotate_to(2, CipherSuite::XWing, false));
    assert_eq!(rig.last_audit().details.to_string(), "epoch 2, x-wing");

    // A rotation that was prepared before epoch 2 existed, and skips numbers, looks like this.
    let refused = rig.refuse(operator(ROOT), rotate_to(9, CipherSuite::X25519, false));
    assert_eq!(refused, Rejection::SuiteDowngrade);

    rig.accept(operator(ROOT), rotate_to(9, CipherSuite::X25519, true));
    assert_eq!(rig.last_audit().details.to_string(), "epoch 9, x25519, downgrade allowed");
}

#[test]
fn key_must_have_the_suite_of_its_own_epoch() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), rotate_to(2, CipherSuite::XWing, false));
    let escrow = |key, package| Escrow { key, package, ..escrow_of(1, 1, 1, 0, 1) };

    for (escrow, suite) in [
        (escrow(sealed(2, 1), None), CipherSuite::XWing),
        (escrow(x_wing(2), Some(sealed(2, 1))), CipherSuite::XWing),
        (escrow(x_wing(1), None), CipherSuite::X25519),
    ] {
        assert_eq!(rig.refuse_escrow(escrow), Rejection::SuiteMismatch(suite));
    }

    // A key that was spooled before the rotation is still accepted.
    rig.escrow(escrow(sealed(1, 1), None));

    let refused = rig.refuse(operator(ROOT), reseal_of(1, 1, sealed(1, 1), 2, 7));
    assert_eq!(refused, Rejection::SuiteMismatch(CipherSuite::XWing));

    let key = ResealedKey { sealed: x_wing(2), ..resealed(1, 1, &sealed(1, 1), 2, 7) };
    assert_eq!(rig.accept(operator(ROOT), reseal(2, vec![key])), Accepted::Resealed { count: 1 });
}

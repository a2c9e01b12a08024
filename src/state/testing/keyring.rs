//! Command fixtures for the keyring, sealing and unsealing.

use super::*;

pub fn seal(reason: &str) -> CommandBody {
    CommandBody::Seal { reason: name(reason) }
}

/// Returns an unseal by an administrator's order.
pub fn unseal(seals: u64) -> CommandBody {
    CommandBody::Unseal(Unseal { seals, by: UnsealedBy::Order })
}

/// Returns an unseal with key shares that node 2 received.
pub fn unseal_by_shares(seals: u64) -> CommandBody {
    let by = UnsealedBy::Shares { node: NodeId::new(2), numbers: vec![1, 3, 5] };
    CommandBody::Unseal(Unseal { seals, by })
}

/// Returns an unseal with the root key that `giver` sends to `node`.
pub fn unseal_by_peer(seals: u64, node: u64, giver: u64) -> CommandBody {
    let by = UnsealedBy::Peer { node: NodeId::new(node), giver: NodeId::new(giver) };
    CommandBody::Unseal(Unseal { seals, by })
}

/// Returns a command that adds this epoch, wrapped with the cluster's root key.
pub fn rotate(epoch: u32) -> CommandBody {
    rotate_by(1, epoch)
}

/// Returns a command that adds this epoch, wrapped with root key number `root`.
pub fn rotate_by(root: u8, epoch: u32) -> CommandBody {
    let CommandBody::Bootstrap(base) = bootstrap() else { unreachable!() };
    let epoch = EpochRecord { epoch: Epoch::new(epoch), ..base.epoch };
    CommandBody::Rotate(Rotate { root_check: [root; 32], epoch, allow_downgrade: false })
}

/// Returns a command that changes from root key `from` to root key `to`, for this number of epochs.
pub fn rekey(from: u8, to: u8, epochs: usize) -> CommandBody {
    rekey_of(from, to, epochs, 0)
}

/// Like [`rekey`], with `cas` agent CAs as well.
pub fn rekey_of(from: u8, to: u8, epochs: usize, cas: usize) -> CommandBody {
    CommandBody::Rekey(Rekey {
        replaces: [from; 32],
        root_check: [to; 32],
        signer: Wrapped(Bytes::from(vec![to; 9])),
        epochs: vec![Wrapped(Bytes::from(vec![to; 8])); epochs],
        agent_cas: vec![Wrapped(Bytes::from(vec![to; 7])); cas],
        shares: Some(share_set()),
    })
}

/// Returns a command that replaces the signer's certificate `old` with `new`, each given by its
/// bytes.
pub fn renew_signer(old: &str, new: &str) -> CommandBody {
    let chain = vec![Bytes::copy_from_slice(new.as_bytes())];
    CommandBody::RenewSigner(RenewSigner { replaces: Fingerprint::of(old.as_bytes()), chain })
}

/// Returns a key version that is re-encrypted to `epoch` and replaces the ciphertext `old`.
pub fn resealed(p: u8, v: u32, old: &Sealed, epoch: u32, fill: u8) -> ResealedKey {
    ResealedKey {
        at: KeyRef { protector: protector(p), version: version(v) },
        replaces: sealed_digest(old, None),
        sealed: sealed(epoch, fill),
        package: None,
    }
}

pub fn reseal(epoch: u32, keys: Vec<ResealedKey>) -> CommandBody {
    CommandBody::Reseal(Reseal { epoch: Epoch::new(epoch), keys })
}

pub fn reseal_of(p: u8, v: u32, old: Sealed, epoch: u32, fill: u8) -> CommandBody {
    reseal(epoch, vec![resealed(p, v, &old, epoch, fill)])
}

/// Returns the command that confirms a restore with the root key of [`bootstrap`].
pub const fn confirm_restore() -> CommandBody {
    CommandBody::ConfirmRestore { root_check: [1; 32] }
}

//! Converts the keyring between the replicated state and the crypto layer, which doesn't know the
//! state.

use holdfast_core::crypto::{AgentCaParts, EpochParts, KeyringParts, SignerParts};
use holdfast_state::{EpochRecord, Keyring, Wrapped};

/// Converts the replicated keyring to the crypto layer's representation.
pub(crate) fn keyring_parts(keyring: &Keyring) -> KeyringParts {
    KeyringParts {
        root_check: keyring.root_check,
        signer: SignerParts {
            chain: keyring.signer.chain.clone(),
            private_key: keyring.signer.private_key.0.clone(),
        },
        epochs: keyring
            .epochs
            .iter()
            .map(|epoch| EpochParts {
                epoch: epoch.epoch,
                public_key: epoch.public_key.clone(),
                private_key: epoch.private_key.0.clone(),
                signature: epoch.signature.clone(),
            })
            .collect(),
        agent_cas: keyring
            .agent_cas
            .iter()
            .map(|ca| AgentCaParts {
                number: ca.number,
                certificate: ca.certificate.clone(),
                private_key: ca.private_key.0.clone(),
            })
            .collect(),
    }
}

/// Converts a new escrow key epoch from the crypto layer's representation to the stored one.
pub(crate) fn epoch_record(parts: EpochParts) -> EpochRecord {
    EpochRecord {
        epoch: parts.epoch,
        public_key: parts.public_key,
        private_key: Wrapped(parts.private_key),
        signature: parts.signature,
    }
}
